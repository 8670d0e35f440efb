//! Compares NVMe/TCP with NBD on one volume and one client daemon. `scripts/bench/bench-nvme.sh` prepares the cluster.
//!
//! Both initiators are alike: one thread with blocking calls on one connection. The rounds alternate between them.

use std::{
    error::Error,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use clap::Parser;
use pflex_jepsen::{
    nbd::NbdClient,
    nvme::{self, Command, Controller, Host},
};
use rustix::process::{Pid, Signal, kill_process};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const MIB: usize = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(120);
/// Whether a job writes, its block size and its queue depth.
const JOBS: [(bool, usize, usize); 6] =
    [(true, 4096, 1), (true, 4096, 32), (false, 4096, 1), (false, 4096, 32), (true, MIB, 4), (false, MIB, 4)];

/// Measures NVMe/TCP beside NBD, and then the pause when the gateway is killed.
#[derive(Parser)]
struct Args {
    /// The NBD address of the first gateway.
    #[arg(long)]
    nbd: SocketAddr,
    /// The volume, which is also the host's first namespace.
    #[arg(long)]
    volume: String,
    /// The NQN of a host without authentication.
    #[arg(long)]
    nqn: String,
    /// The addresses of two gateways.
    #[arg(long, num_args = 2, required = true)]
    gateways: Vec<SocketAddr>,
    /// The process id of the first gateway.
    #[arg(long)]
    kill: i32,
    /// Do not kill it.
    #[arg(long)]
    no_kill: bool,
    /// The length of a round.
    #[arg(long, default_value_t = 0.25)]
    seconds: f64,
    /// The rounds of each job.
    #[arg(long, default_value_t = 101, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Run only the jobs whose name contains this, such as `1024 KiB read`.
    #[arg(long, default_value = "")]
    job: String,
}

trait Initiator {
    /// Sends a write of `data`, or a read if that is empty.
    fn send(&mut self, offset: u64, length: usize, data: &Arc<[u8]>) -> Result<()>;
    fn receive(&mut self, length: usize) -> Result<Vec<u8>>;
}

impl Initiator for NbdClient {
    fn send(&mut self, offset: u64, length: usize, data: &Arc<[u8]>) -> Result<()> {
        Ok(self.submit(offset, length as u32, data)?)
    }

    fn receive(&mut self, length: usize) -> Result<Vec<u8>> {
        Ok(self.complete(length)?)
    }
}

impl Initiator for Controller {
    fn send(&mut self, offset: u64, length: usize, data: &Arc<[u8]>) -> Result<()> {
        let opcode = if data.is_empty() { 0x02 } else { 0x01 };
        Ok(self.io.submit_shared(Command::for_range(opcode, 1, offset, length).returning(length), data).map(drop)?)
    }

    fn receive(&mut self, _: usize) -> Result<Vec<u8>> {
        Ok(self.io.complete()?.checked()?.data)
    }
}

fn main() -> Result<()> {
    let args = Args::parse();
    let mut nbd = NbdClient::open(args.nbd, &args.volume, TIMEOUT)?;
    let host = Host { nqn: args.nqn, ..Host::default() };
    let (subsystem, _) = nvme::discover(args.gateways[0], &host)?.pop().ok_or("the discovery log is empty")?;
    let mut nvme = Controller::connect(args.gateways[0], &host, &subsystem)?;
    let mut standby = Controller::connect(args.gateways[1], &host, &subsystem)?;
    wait_for_namespace(&nvme)?;
    wait_for_namespace(&standby)?;
    // As Linux does.
    nvme.io.data_pdu = MIB;
    let size = nbd.size();
    let data = Vec::from_iter(std::iter::repeat_with(rand::random::<u8>).take(MIB));
    // Through both, because large writes change a connection's buffers and its congestion control.
    for offset in (0..size).step_by(MIB) {
        nvme.io.write(1, offset, &data)?;
        nbd.write(offset, &data, false)?;
    }

    println!("| job | NVMe/TCP | NBD | ratio | its 95 % confidence interval |\n|---|---|---|---|---|");
    for (writes, length, depth) in JOBS {
        let name = format!("{} KiB {}, depth {depth}", length >> 10, if writes { "write" } else { "read" });
        if !name.contains(&args.job) {
            continue;
        }
        let job =
            Job { size, length, depth, data: data[..if writes { length } else { 0 }].into(), seconds: args.seconds };
        let mut rounds = Vec::new();
        for round in 0..args.rounds {
            let (first, second): (&mut dyn Initiator, &mut dyn Initiator) =
                if round % 2 == 0 { (&mut nvme, &mut nbd) } else { (&mut nbd, &mut nvme) };
            let first = job.run(first)?;
            let second = job.run(second)?;
            rounds.push(if round % 2 == 0 { (first, second) } else { (second, first) });
        }
        let sorted = |figure: fn(&(f64, f64)) -> f64| {
            let mut figures: Vec<_> = rounds.iter().map(figure).collect();
            figures.sort_by(f64::total_cmp);
            figures
        };
        let ratios = sorted(|(nvme, nbd)| nvme / nbd);
        let middle = rounds.len() / 2;
        // The median's rank among the rounds has a standard deviation of half their number's square root.
        let margin = ((0.98 * f64::from(args.rounds).sqrt()).ceil() as usize).min(middle);
        println!(
            "| {name} | {:.0}/s | {:.0}/s | {:.3} | {:.3} to {:.3} |",
            sorted(|round| round.0)[middle],
            sorted(|round| round.1)[middle],
            ratios[middle],
            ratios[middle - margin],
            ratios[(middle + margin).min(ratios.len() - 1)],
        );
    }

    if args.no_kill {
        return Ok(());
    }
    let killed = Instant::now();
    kill_process(Pid::from_raw(args.kill).ok_or("invalid process id")?, Signal::KILL)?;
    while nvme.io.write(1, 0, &data[..4096]).is_ok() {}
    standby.io.write(1, 0, &data[..4096])?;
    println!("\nThe pause after the gateway was killed: {} ms", killed.elapsed().as_millis());
    Ok(())
}

/// A gateway learns of a mapping shortly after `volume map` has returned.
fn wait_for_namespace(controller: &Controller) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while controller.admin(Command::identify(2, 0))?.data[..4] == [0; 4] {
        if Instant::now() > deadline {
            return Err("the host has no namespace".into());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// Requests at random offsets.
struct Job {
    size: u64,
    length: usize,
    depth: usize,
    data: Arc<[u8]>,
    seconds: f64,
}

impl Job {
    /// Returns the requests per second.
    fn run(&self, initiator: &mut dyn Initiator) -> Result<f64> {
        let started = Instant::now();
        let block = self.length as u64;
        let mut running = 0;
        let mut done = 0_u32;
        loop {
            while running < self.depth && started.elapsed().as_secs_f64() < self.seconds {
                initiator.send(rand::random_range(0..self.size / block) * block, self.length, &self.data)?;
                running += 1;
            }
            if running == 0 {
                return Ok(f64::from(done) / started.elapsed().as_secs_f64());
            }
            let expected = self.length - self.data.len();
            if initiator.receive(expected)?.len() != expected {
                return Err("a reply has the wrong length".into());
            }
            running -= 1;
            done += 1;
        }
    }
}
