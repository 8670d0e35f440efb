//! The controller's side of DH-HMAC-CHAP, with SHA-256 and the null group.
//!
//! The keys are 32 random bytes, so a recorded exchange allows no dictionary attack, and Diffie-Hellman would add
//! nothing without a secure channel.

use pflex_proto::pb::HostSecrets;
use ring::hmac;

use super::{put, u16_at, u32_at};

/// The first two bytes of each message: its type and its id.
const NEGOTIATE: [u8; 2] = [0, 0x00];
const CHALLENGE: [u8; 2] = [1, 0x01];
const REPLY: [u8; 2] = [1, 0x02];
const SUCCESS_1: [u8; 2] = [1, 0x03];
const SUCCESS_2: [u8; 2] = [1, 0x04];
const FAILURE_1: [u8; 2] = [0, 0xf1];

const DH_HMAC_CHAP: u8 = 1;
const SHA_256: u8 = 1;
const NULL_GROUP: u8 = 0;
const HEADER: usize = 16;
const HASH: usize = 32;

/// Why an exchange failed, with the specification's numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::nvme) enum Failure {
    #[error("wrong secret")]
    WrongSecret = 1,
    #[error("the host does not offer DH-HMAC-CHAP")]
    Protocol = 2,
    #[error("the host asks for a secure channel")]
    SecureChannel = 3,
    #[error("the host does not offer SHA-256")]
    Hash = 4,
    #[error("the host does not offer the null group")]
    Group = 5,
    #[error("malformed message")]
    Payload = 6,
    #[error("unexpected message")]
    Message = 7,
}

/// One exchange. Its methods take the host's messages in order.
pub(in crate::nvme) struct Exchange<'a> {
    pub(in crate::nvme) secrets: &'a HostSecrets,
    pub(in crate::nvme) host_nqn: &'a str,
    pub(in crate::nvme) subsystem_nqn: &'a str,
    /// Must be random.
    pub(in crate::nvme) challenge: [u8; HASH],
    /// Must not be 0.
    pub(in crate::nvme) sequence: u32,
    /// The host's id of the exchange, from its first message.
    pub(in crate::nvme) transaction: u16,
}

impl Exchange<'_> {
    /// Answers the negotiation with the challenge.
    pub(in crate::nvme) fn challenge(&mut self, negotiate: &[u8]) -> Result<Vec<u8>, Failure> {
        check(negotiate.len() >= 8, Failure::Payload)?;
        self.transaction = u16_at(negotiate, 4);
        check(negotiate.starts_with(&NEGOTIATE), Failure::Message)?;
        check(negotiate[6] == 0, Failure::SecureChannel)?;
        let mut protocols = negotiate[8..].chunks_exact(64).take(negotiate[7].into());
        let offer = protocols.find(|offer| offer[0] == DH_HMAC_CHAP).ok_or(Failure::Protocol)?;
        check(offer[4..34].iter().take(offer[2].into()).any(|id| *id == SHA_256), Failure::Hash)?;
        check(offer[34..].iter().take(offer[3].into()).any(|id| *id == NULL_GROUP), Failure::Group)?;
        let mut message = self.header(CHALLENGE);
        put(&mut message, 6, [HASH as u8, 0, SHA_256, NULL_GROUP]);
        put(&mut message, 12, self.sequence.to_le_bytes());
        message.extend(self.challenge);
        Ok(message)
    }

    /// Checks the host's reply. Also returns whether the host has challenged the controller, and so has yet to confirm.
    pub(in crate::nvme) fn verify(&self, reply: &[u8]) -> Result<(Vec<u8>, bool), Failure> {
        self.check_header(reply, REPLY)?;
        check(reply.len() >= HEADER + 2 * HASH && usize::from(reply[6]) == HASH, Failure::Payload)?;
        let (response, challenge) = reply[HEADER..HEADER + 2 * HASH].split_at(HASH);
        let key = |bytes| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let signed = self.signed(&self.challenge, self.sequence, "HostHost", [self.host_nqn, self.subsystem_nqn]);
        hmac::verify(&key(&self.secrets.host_key), &signed, response).map_err(|_| Failure::WrongSecret)?;
        let mut message = self.header(SUCCESS_1);
        let is_mutual = reply[8] == 1;
        message[6] = HASH as u8;
        if is_mutual {
            check(challenge != self.challenge, Failure::Payload)?;
            let signed = self.signed(challenge, u32_at(reply, 12), "Controller", [self.subsystem_nqn, self.host_nqn]);
            message[8] = 1;
            message.extend(hmac::sign(&key(&self.secrets.controller_key), &signed).as_ref());
        }
        Ok((message, is_mutual))
    }

    /// Checks that the host has accepted the controller's response.
    pub(in crate::nvme) fn confirm(&self, message: &[u8]) -> Result<(), Failure> {
        self.check_header(message, SUCCESS_2)
    }

    pub(in crate::nvme) fn failure_message(&self, failure: Failure) -> Vec<u8> {
        let mut message = self.header(FAILURE_1);
        put(&mut message, 6, [1, failure as u8]);
        message
    }

    fn signed(&self, challenge: &[u8], sequence: u32, role: &str, [own, other]: [&str; 2]) -> Vec<u8> {
        let sequence = sequence.to_le_bytes();
        let transaction = self.transaction.to_le_bytes();
        [challenge, &sequence, &transaction, &[0], role.as_bytes(), own.as_bytes(), &[0], other.as_bytes()].concat()
    }

    fn header(&self, kind: [u8; 2]) -> Vec<u8> {
        let mut message = vec![0; HEADER];
        put(&mut message, 0, kind);
        put(&mut message, 4, self.transaction.to_le_bytes());
        message
    }

    fn check_header(&self, message: &[u8], kind: [u8; 2]) -> Result<(), Failure> {
        check(message.starts_with(&kind), Failure::Message)?;
        check(message.len() >= HEADER && u16_at(message, 4) == self.transaction, Failure::Payload)
    }
}

fn check(holds: bool, failure: Failure) -> Result<(), Failure> {
    if holds { Ok(()) } else { Err(failure) }
}
