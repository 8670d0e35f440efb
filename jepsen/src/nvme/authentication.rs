//! The host's side of DH-HMAC-CHAP, with SHA-256 and the null group.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ring::hmac;

use super::{Command, Host, NvmeError, Queue};

const TRANSACTION: [u8; 2] = [0x34, 0x12];
const OWN_SEQUENCE: [u8; 4] = [7, 0, 0, 0];

pub(super) fn run(queue: &mut Queue, host: &Host, subsystem_nqn: &str) -> Result<(), NvmeError> {
    let mut negotiate = vec![0; 72];
    negotiate[4..13].copy_from_slice(&[TRANSACTION[0], TRANSACTION[1], 0, 1, 1, 0, 1, 1, 1]);
    send(queue, &negotiate)?;
    let challenge = receive(queue)?;

    let own_challenge: [u8; 32] = rand::random();
    let text = format!("HostHost{}\0{subsystem_nqn}", host.nqn);
    let response = sign(host.secret.as_deref().unwrap_or_default(), &challenge[16..48], &challenge[12..16], &text)?;
    let is_mutual = u8::from(host.controller_secret.is_some());
    let reply =
        [&[1, 2, 0, 0], &TRANSACTION[..], &[32, 0, is_mutual, 0, 0, 0], &OWN_SEQUENCE, &response, &own_challenge];
    send(queue, &reply.concat())?;
    let success = receive(queue)?;

    let Some(secret) = &host.controller_secret else { return Ok(()) };
    let text = format!("Controller{subsystem_nqn}\0{}", host.nqn);
    if success[8] != 1 || success[16..48] != sign(secret, &own_challenge, &OWN_SEQUENCE, &text)? {
        return Err(NvmeError::Protocol("the controller has the wrong secret"));
    }
    send(queue, &[&[1, 4, 0, 0], &TRANSACTION[..], &[0; 10]].concat())
}

fn sign(secret: &str, challenge: &[u8], sequence: &[u8], text: &str) -> Result<Vec<u8>, NvmeError> {
    let key = secret.split(':').nth(2).and_then(|key| STANDARD.decode(key).ok()).filter(|key| key.len() == 36);
    let key = hmac::Key::new(hmac::HMAC_SHA256, &key.ok_or(NvmeError::Protocol("invalid secret"))?[..32]);
    Ok(hmac::sign(&key, &[challenge, sequence, &TRANSACTION, &[0], text.as_bytes()].concat()).as_ref().to_vec())
}

fn command(kind: u32, length: usize) -> Command {
    Command::fabrics(kind).dword(10, 0xe901_0100).dword(11, length as u32)
}

fn send(queue: &mut Queue, message: &[u8]) -> Result<(), NvmeError> {
    queue.run(command(5, message.len()), message).map(drop)
}

fn receive(queue: &mut Queue) -> Result<Vec<u8>, NvmeError> {
    let message = queue.run(command(6, 4096).returning(4096), &[])?.data;
    match message.as_slice() {
        _ if message.len() < 48 => Err(NvmeError::Protocol("short authentication message")),
        [0, 0xf1, ..] => Err(NvmeError::Authentication(message[7])),
        _ => Ok(message),
    }
}
