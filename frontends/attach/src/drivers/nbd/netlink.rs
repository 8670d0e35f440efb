//! As much of generic netlink as the NBD driver needs: one request, and at most one reply before the acknowledgement.

use std::io;
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

// From `linux/netlink.h` and `linux/genetlink.h`.
const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST_AND_ACK: u16 = 1 | 4;
const NLA_F_NESTED: u16 = 1 << 15;
const GENL_ID_CTRL: u16 = 16;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
const CTRL_ATTR_MAXATTR: u16 = 5;
const MESSAGE_HEADER: usize = 16;
const FAMILY_HEADER: usize = 4;

/// A socket to one generic netlink family.
pub(super) struct Family {
    socket: OwnedFd,
    id: u16,
    /// The highest attribute that the kernel knows.
    pub(super) max_attribute: u32,
}

/// An encoded list of attributes.
#[derive(Debug, Default)]
pub(super) struct Attributes(Vec<u8>);

impl Family {
    pub(super) fn resolve(name: &str) -> io::Result<Self> {
        let protocol = Some(netlink::GENERIC);
        let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
        let control = Self { socket, id: GENL_ID_CTRL, max_attribute: 0 };
        let reply =
            control.call(CTRL_CMD_GETFAMILY, &Attributes::default().with_string(CTRL_ATTR_FAMILY_NAME, name))?;
        let id = reply.get(CTRL_ATTR_FAMILY_ID).and_then(|id| field(id, 0)).ok_or(io::ErrorKind::InvalidData)?;
        Ok(Self { id: u16::from_ne_bytes(id), max_attribute: reply.u32(CTRL_ATTR_MAXATTR).unwrap_or(0), ..control })
    }

    /// Sends a command and returns the attributes of its reply, if it has one.
    pub(super) fn call(&self, command: u8, attributes: &Attributes) -> io::Result<Attributes> {
        let length = (MESSAGE_HEADER + FAMILY_HEADER + attributes.0.len()) as u32;
        let flags = NLM_F_REQUEST_AND_ACK.to_ne_bytes();
        let sequence_and_port = [0; 8];
        let version = 1;
        let header = [&length.to_ne_bytes()[..], &self.id.to_ne_bytes(), &flags, &sequence_and_port].concat();
        let message = [&header[..], &[command, version, 0, 0], &attributes.0].concat();
        rustix::net::send(&self.socket, &message, SendFlags::empty())?;
        let mut buffer = [0; 4096];
        let mut reply = Attributes::default();
        loop {
            let receive = || rustix::net::recv(&self.socket, &mut buffer[..], RecvFlags::empty());
            let (length, _) = rustix::io::retry_on_intr(receive)?;
            let message = &buffer[..length];
            if field(message, 4).map(u16::from_ne_bytes) != Some(NLMSG_ERROR) {
                reply = Attributes(message.get(MESSAGE_HEADER + FAMILY_HEADER..).unwrap_or_default().to_vec());
                continue;
            }
            return match field(message, MESSAGE_HEADER).map(i32::from_ne_bytes).ok_or(io::ErrorKind::InvalidData)? {
                0 => Ok(reply),
                error => Err(io::Error::from_raw_os_error(-error)),
            };
        }
    }
}

impl Attributes {
    pub(super) fn with(mut self, kind: u16, value: &[u8]) -> Self {
        self.0.extend((4 + value.len() as u16).to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub(super) fn with_string(self, kind: u16, value: &str) -> Self {
        self.with(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub(super) fn with_nested(self, kind: u16, inner: &Self) -> Self {
        self.with(kind | NLA_F_NESTED, &inner.0)
    }

    pub(super) fn u32(&self, kind: u16) -> Option<u32> {
        field(self.get(kind)?, 0).map(u32::from_ne_bytes)
    }

    fn get(&self, kind: u16) -> Option<&[u8]> {
        let mut rest = self.0.as_slice();
        loop {
            let length = usize::from(u16::from_ne_bytes(field(rest, 0)?));
            let value = rest.get(4..length)?;
            if u16::from_ne_bytes(field(rest, 2)?) == kind {
                return Some(value);
            }
            rest = rest.get(length.next_multiple_of(4)..)?;
        }
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_understands_a_request_and_its_reply_is_parsed() {
        let control = Family::resolve("nlctrl").unwrap();
        assert_eq!(control.id, GENL_ID_CTRL);
        assert_eq!(Family::resolve("no-such-family").err().unwrap().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn attributes_are_padded_and_a_truncated_list_ends() {
        let attributes = Attributes::default().with_string(1, "ab").with(2, &7_u32.to_ne_bytes());
        assert_eq!((attributes.0.len(), attributes.u32(2), attributes.u32(3)), (16, Some(7), None));
        assert_eq!(Attributes(attributes.0[..14].to_vec()).u32(2), None);
        assert_eq!(Attributes(vec![0; 8]).u32(2), None, "an attribute of length 0 does not loop");
    }
}
