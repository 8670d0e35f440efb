//! The `nvme` workload: an NVMe/TCP host with two paths overwrites a few blocks, and reads each back.
//!
//! After a timeout or an error, and sometimes without cause, it abandons a command and sends it again on the other path.
//! The abandoned connections stay open, so their gateway may still hold the command. If that lands late, a read finds an
//! older value.

use std::{collections::VecDeque, fs, net::SocketAddr, sync::Arc, thread, time::Duration};

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use super::{
    Checked, Context, Workload, WorkloadKind,
    support::{BLOCK, Client, ColdData, Halt, Medium, Threaded, decode, encode},
};
use crate::{
    chaos::{journal::Outcome, truth::Interruption},
    nvme::{self, Command, Controller, Host, NvmeError, Queue},
};

pub(super) const KIND: WorkloadKind = WorkloadKind {
    name: NAME,
    description: "a write that an NVMe host has sent again on another path never lands late",
    unavailable: || None,
    start,
};

/// The name of the workload, of its host and of its volume.
const NAME: &str = "nvme";
/// One in each of as many chunks.
const BLOCKS: u64 = 8;
const CHUNK: u64 = 1 << 20;
/// Shorter than most pauses of a process, and longer than a change of path.
const TIMEOUT: Duration = Duration::from_secs(3);
const THINK_TIME: Duration = Duration::from_millis(20);
/// The chance that a write is abandoned at once.
const ABANDON_CHANCE: f64 = 0.01;
/// In blocks.
const LONGEST_COLD_WRITE: usize = 2;
/// Well within the gateway's limit for one command.
const TRANSFER_BYTES: usize = 128 << 10;
const MAX_ABANDONED: usize = 4;
/// A gateway's port, relative to its SDC's control port.
const PORT_DISTANCE: u16 = 4;

struct MultipathHost {
    client: Client,
    host: Host,
    /// The first one is in use.
    gateways: [SocketAddr; 2],
    controller: Option<Controller>,
    abandoned: VecDeque<(Queue, Queue)>,
    values: [u64; BLOCKS as usize],
    checked: Checked,
}

fn start(context: &Context) -> Result<Box<dyn Workload>, String> {
    let _open = context.gate.enter();
    let run = |words: String| context.access.run(&format!("{words} --timeout 2m"));
    let gateways = [gateway_address(context, 0)?, gateway_address(context, 1)?];
    for (nth, address) in (1..).zip(gateways) {
        run(format!("gateway enable sdc{nth} --address {address} --discovery-port {}", address.port()))?;
    }
    let host = Host { nqn: format!("nqn.2014-08.com.example:{NAME}"), timeout: Some(TIMEOUT), ..Host::default() };
    // The nemesis `restore` would lose its secrets.
    run(format!("host create {NAME} --nqn {} --no-auth", host.nqn))?;
    let bytes = BLOCKS * CHUNK + ColdData::bytes(context);
    run(format!("volume create {NAME} --size {bytes} {}", context.access.volume_flags()))?;
    run(format!("volume map {NAME} {NAME}"))?;
    let client = Client::new(context, NAME);
    let phase = Arc::clone(&client.phase);
    let (controller, abandoned, values, checked) = Default::default();
    let mut host = MultipathHost { client, host, gateways, controller, abandoned, values, checked };
    let thread = thread::spawn(move || {
        if let Err(halt) = host.run() {
            halt.report(&mut host.checked);
        }
        host.checked
    });
    Ok(Box::new(Threaded { phase, thread }))
}

fn gateway_address(context: &Context, sdc: u32) -> Result<SocketAddr, String> {
    let config = context.access.client_dir(sdc).and_then(|dir| fs::read_to_string(dir.join("config.toml")).ok());
    let control = config.iter().flat_map(|config| config.lines()).find_map(|line| line.strip_prefix("control = "));
    let control: Option<SocketAddr> = control.and_then(|value| value.split('"').nth(1)?.parse().ok());
    let address = control.map(|control| SocketAddr::new(control.ip(), control.port() + PORT_DISTANCE));
    address.ok_or_else(|| format!("the configuration of sdc{} has no control address", sdc + 1))
}

impl MultipathHost {
    fn run(&mut self) -> Result<(), Halt> {
        self.client.context.access.enter_network().map_err(|error| Halt::GaveUp(error.to_string()))?;
        let mut random = ChaCha8Rng::seed_from_u64(self.client.context.seed);
        let mut cold = ColdData::fill(&self.client.context.clone(), BLOCKS * CHUNK, LONGEST_COLD_WRITE, self)?;
        let mut value = 0;
        while self.client.phase.is_running() {
            let block = random.random_range(0..BLOCKS);
            value += 1;
            self.verify(block)?;
            if random.random_bool(ABANDON_CHANCE) {
                self.abandon_write(block, value);
                self.write(block, value)?;
                value += 1;
            }
            self.write(block, value)?;
            cold.step(self)?;
            thread::sleep(THINK_TIME);
        }
        (0..BLOCKS).try_for_each(|block| self.verify(block))?;
        cold.verify(self)?;
        self.check_findings()?;
        self.client.phase.retry(|| self.client.remove("unmap", &format!("volume unmap {NAME} {NAME} --yes")))?;
        self.client.phase.retry(|| self.client.remove("remove-host", &format!("host remove {NAME} --yes")))
    }

    /// Loses all paths, and then disconnects in order.
    fn check_findings(&mut self) -> Result<(), Halt> {
        let access = self.client.context.access.clone();
        let object = format!("host {NAME}");
        let loss = Interruption::prepare(&access, "host-no-path", object).map_err(Halt::Violation)?;
        let expect = |is_lost| loss.expect(&access, is_lost).map_err(Halt::Violation);
        (self.controller, self.abandoned) = Default::default();
        expect(true)?;
        self.verify(0)?;
        self.abandoned.clear();
        self.controller
            .take()
            .map_or(Ok(()), Controller::shut_down)
            .map_err(|error| Halt::GaveUp(error.to_string()))?;
        expect(false)
    }

    fn write(&mut self, block: u64, value: u64) -> Result<(), Halt> {
        let data = self.data(block, value);
        let invoke = self.client.invoke("write", json!([block, value]));
        self.on_any_path(|io| io.write(1, block * CHUNK, &data))?;
        self.client.complete(invoke, Outcome::Ok, json!([block, value]));
        self.values[block as usize] = value;
        Ok(())
    }

    fn abandon_write(&mut self, block: u64, value: u64) {
        let data = self.data(block, value);
        if let Some(io) = self.switch_path() {
            drop(io.submit(Command::for_range(0x01, 1, block * CHUNK, data.len()), &data));
        }
    }

    fn verify(&mut self, block: u64) -> Result<(), Halt> {
        let invoke = self.client.invoke("read", json!(block));
        let data = self.on_any_path(|io| io.read(1, block * CHUNK, BLOCK as usize))?;
        let found = decode(self.client.context.seed, block, &data);
        let expected = self.values[block as usize];
        self.client.complete(invoke, Outcome::Ok, json!([block, found]));
        self.checked.operations += 1;
        match found.map_err(Halt::Violation)?.as_slice() {
            [value] if *value == expected => Ok(()),
            found => Err(Halt::Violation(format!("read {invoke} of block {block} found {found:?}, not {expected}"))),
        }
    }

    fn data(&self, block: u64, value: u64) -> Vec<u8> {
        encode(self.client.context.seed, block..block + 1, value)
    }

    fn on_any_path<T>(&mut self, command: impl Fn(&mut Queue) -> Result<T, NvmeError>) -> Result<T, Halt> {
        Arc::clone(&self.client.phase).retry(|| {
            let outcome = self.connected().and_then(|controller| command(&mut controller.io));
            outcome.inspect_err(|_| _ = self.switch_path())
        })
    }

    fn connected(&mut self) -> Result<&mut Controller, NvmeError> {
        let controller = match self.controller.take() {
            Some(controller) => controller,
            None => {
                let paths = nvme::discover(self.gateways[0], &self.host)?;
                let (subsystem, _) = paths.first().ok_or(NvmeError::Protocol("empty discovery log"))?;
                Controller::connect(self.gateways[0], &self.host, subsystem)?
            }
        };
        Ok(self.controller.insert(controller))
    }

    /// Returns the IO queue of the abandoned controller.
    fn switch_path(&mut self) -> Option<&mut Queue> {
        self.gateways.swap(0, 1);
        self.abandoned.push_front(self.controller.take()?.abandon());
        self.abandoned.truncate(MAX_ABANDONED);
        self.abandoned.front_mut().map(|(_, io)| io)
    }
}

impl Medium for MultipathHost {
    fn write(&mut self, offset: u64, data: &[u8]) -> Result<bool, Halt> {
        let invoke = self.client.invoke("cold-write", json!([offset, data.len()]));
        for (at, piece) in (offset..).step_by(TRANSFER_BYTES).zip(data.chunks(TRANSFER_BYTES)) {
            self.on_any_path(|io| io.write(1, at, piece))?;
        }
        self.client.complete(invoke, Outcome::Ok, Value::Null);
        // That an abandoned command never lands late is what this workload checks.
        Ok(false)
    }

    fn read(&mut self, offset: u64, length: usize) -> Result<Vec<u8>, Halt> {
        let invoke = self.client.invoke("cold-read", json!([offset, length]));
        let mut data = Vec::with_capacity(length);
        while data.len() < length {
            let at = offset + data.len() as u64;
            let piece = TRANSFER_BYTES.min(length - data.len());
            data.extend(self.on_any_path(|io| io.read(1, at, piece))?);
        }
        self.client.complete(invoke, Outcome::Ok, Value::Null);
        Ok(data)
    }
}
