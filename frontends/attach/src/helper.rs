//! Runs the steps that can wait for a device's IO in a child process.
//!
//! Such a wait cannot be interrupted. In a thread of the service it would keep a killed service from exiting, and the
//! kernel hands ublk devices to a successor only after the exit.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{device_users, drivers::Device};

/// The program name by which a child knows that it is a helper.
const NAME: &str = "pflex-device-helper";
/// How long a device's dirty pages may take to be written.
const WRITEBACK_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Deserialize, Serialize)]
enum Step {
    Resize(Device, u64),
    FindUser(Device),
    DropCache(Device),
    PurgeCache(Device),
}

type Outcome = Result<Option<String>, String>;

/// Runs a step for the attach service if this process was started for that. Call it first in `main`.
pub fn run_if_helper() -> Option<ExitCode> {
    let mut arguments = std::env::args_os();
    arguments.next().filter(|program| program == NAME)?;
    let _ = rustix::thread::set_name(c"pflex-helper");
    let outcome = match serde_json::from_slice(arguments.next().unwrap_or_default().as_encoded_bytes()) {
        Ok(Step::Resize(device, size)) => device.resize(size).map(|()| None),
        Ok(Step::FindUser(device)) => device_users::find(&device.name()),
        Ok(Step::DropCache(device)) => device_users::drop_cache(&device.name()).map(|()| None),
        Ok(Step::PurgeCache(device)) => device_users::purge_cache(&device.name()).map(|()| None),
        Err(error) => Err(error.into()),
    };
    let outcome: Outcome = outcome.map_err(|error| error.to_string());
    Some(serde_json::to_writer(io::stdout(), &outcome).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

/// Sets a device's size. Waits for as long as that takes.
pub(crate) fn resize(device: Device, size: u64) -> io::Result<()> {
    run(&Step::Resize(device, size)).map(drop)
}

/// Returns why a device is in use, as the predicate of a sentence, or `None` if it is idle.
pub(crate) fn find_user(device: Device) -> io::Result<Option<String>> {
    run_with_writeback(Step::FindUser(device))
}

/// Drops the clean pages of a device that is not mounted.
pub(crate) fn drop_cache(device: Device) -> io::Result<()> {
    complete(Step::DropCache(device))
}

/// Drops all pages of a device that has failed.
pub(crate) fn purge_cache(device: Device) -> io::Result<()> {
    complete(Step::PurgeCache(device))
}

fn complete(step: Step) -> io::Result<()> {
    let obstacle = run_with_writeback(step)?;
    obstacle.map_or(Ok(()), |obstacle| Err(io::Error::other(format!("the device {obstacle}"))))
}

fn run_with_writeback(step: Step) -> io::Result<Option<String>> {
    let (sender, receiver) = std::sync::mpsc::sync_channel(1);
    std::thread::Builder::new().spawn(move || drop(sender.send(run(&step))))?;
    receiver.recv_timeout(WRITEBACK_TIMEOUT).unwrap_or_else(|_| Ok(Some("has writes that are waiting".to_owned())))
}

fn run(step: &Step) -> io::Result<Option<String>> {
    // This path is the running build, even after an upgrade has replaced the file.
    let mut helper = Command::new("/proc/self/exe");
    let output = helper.arg0(NAME).arg(serde_json::to_string(step)?).stdin(Stdio::null()).output()?;
    let outcome = serde_json::from_slice::<Outcome>(&output.stdout);
    outcome
        .unwrap_or_else(|_| Err(format!("the helper process ended with {}", output.status)))
        .map_err(io::Error::other)
}
