//! Identifies the peer of a connection: its addresses and, on the same host, the user that owns its socket.
//!
//! Both ends of a loopback connection are local, so the kernel can report the peer's uid, which cannot be forged. The
//! user who runs a cluster therefore needs no password on its host. A TCP relay that runs as root defeats this, so it
//! can be [turned off](Peer::trusting_loopback).
//!
//! Only a socket that a process still holds has an owner. Once it is closed the kernel reports inode 0 and often uid 0.

use std::{
    any::Any,
    fs, io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock},
};

use rustix::{
    net::{
        AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType,
        netlink::{SOCK_DIAG, SocketAddrNetlink},
        recv, sendto, socket_with, sockopt,
    },
    process,
};
use rustls::pki_types::CertificateDer;

use super::connection_slots::SlotHandle;
use crate::certificate::{ProcessIdentity, ProcessRole};

/// Size of a netlink message's header, `struct nlmsghdr`.
const HEADER_BYTES: usize = 16;
/// Size of `struct inet_diag_req_v2`, the netlink request that asks which user owns a socket.
const REQUEST_BYTES: usize = 56;
/// Offset of the socket owner's uid (`idiag_uid`) in the kernel's `sock_diag` answer.
const UID_OFFSET: usize = HEADER_BYTES + 64;
/// Offset of the socket's inode (`idiag_inode`) in the kernel's `sock_diag` answer.
const INODE_OFFSET: usize = HEADER_BYTES + 68;
/// Offset of the socket's TCP state (`idiag_state`) in the kernel's `sock_diag` answer.
const STATE_OFFSET: usize = HEADER_BYTES + 1;
const TCP_LISTEN: u8 = 10;
/// The netlink message type of a request that looks up a socket, and of its answer.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
/// Netlink receive timeout. The kernel replies immediately, but a client request is blocked meanwhile.
const NETLINK_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(200);

/// The addresses of an accepted connection, and what is known about who is at its remote end.
#[derive(Clone, Debug)]
pub struct Peer {
    remote: Option<SocketAddr>,
    local: Option<SocketAddr>,
    /// The uid of the peer's socket, looked up on first use and cached.
    owner: Arc<OnceLock<Option<u32>>>,
    /// Root and this process's user count as authenticated on loopback.
    trusts_loopback: bool,
    /// The peer presented a certificate signed by the cluster's CA.
    has_certificate: bool,
    /// The process identity in the certificate that the peer presented.
    identity: Option<ProcessIdentity>,
    /// The peer uses plaintext although TLS is required.
    is_forbidden_plaintext: bool,
    /// The connection's slot in its listener's connection limit.
    slot: Option<SlotHandle>,
    /// What the server has charged for the connection; dropped with it.
    permit: Arc<OnceLock<Box<dyn Any + Send + Sync>>>,
}

impl Peer {
    /// Creates a peer from the connection's remote and local addresses. Nothing authenticates it yet.
    pub fn new(remote: Option<SocketAddr>, local: Option<SocketAddr>) -> Self {
        Self {
            remote,
            local,
            owner: Arc::default(),
            trusts_loopback: false,
            has_certificate: false,
            identity: None,
            is_forbidden_plaintext: false,
            slot: None,
            permit: Arc::default(),
        }
    }

    /// Sets whether a loopback connection of root or of this process's user counts as authenticated.
    #[must_use]
    pub fn trusting_loopback(self, trusts_loopback: bool) -> Self {
        Self { trusts_loopback, ..self }
    }

    #[must_use]
    pub(super) fn with_slot(self, slot: SlotHandle) -> Self {
        Self { slot: Some(slot), ..self }
    }

    /// Records that the peer has authenticated, so a full listener no longer evicts its connection.
    pub fn mark_authenticated(&self) {
        if let Some(slot) = &self.slot {
            slot.mark_authenticated();
        }
    }

    /// Like [`mark_authenticated`](Self::mark_authenticated), but only if the connection gets a permit, which it holds
    /// until it closes.
    pub fn mark_authenticated_with<T: Any + Send + Sync>(&self, acquire: impl FnOnce() -> Option<T>) {
        if self.permit.get().is_none()
            && let Some(permit) = acquire()
        {
            // Of two concurrent first requests, one keeps its permit.
            drop(self.permit.set(Box::new(permit)));
            self.mark_authenticated();
        }
    }

    /// Records the peer's certificate, which must already be verified.
    #[must_use]
    pub fn with_certificate(mut self, certificate: Option<&CertificateDer<'_>>) -> Self {
        self.has_certificate = certificate.is_some();
        self.identity = certificate.and_then(ProcessIdentity::from_certificate);
        self
    }

    /// Marks the peer as using plaintext although TLS is required.
    #[must_use]
    pub(super) const fn with_forbidden_plaintext(mut self) -> Self {
        self.is_forbidden_plaintext = true;
        self
    }

    /// Returns whether the peer uses plaintext although TLS is required. All its requests must be refused with that
    /// reason.
    pub const fn is_forbidden_plaintext(&self) -> bool {
        self.is_forbidden_plaintext
    }

    /// Returns the identity in the peer's certificate, if the built-in CA issued it.
    pub const fn identity(&self) -> Option<&ProcessIdentity> {
        self.identity.as_ref()
    }

    /// Returns whether the peer is a cluster process: it has a cluster certificate or is a trusted local user.
    pub fn is_cluster_process(&self) -> bool {
        self.has_certificate || self.is_trusted_local_user()
    }

    /// Returns whether the peer may report a browser's address for a login. An SDS or SDC may not, or it could evade
    /// login throttling. A console may use the certificate of a co-located MDM.
    pub fn may_be_a_console(&self) -> bool {
        self.is_cluster_process()
            && self.identity.is_none_or(|identity| matches!(identity.role, ProcessRole::Mdm | ProcessRole::Mgmt))
    }

    /// Describes this peer to the leader, in a call that a follower relays.
    pub fn describe(&self) -> Option<String> {
        let (remote, local) = self.socket_addresses()?;
        let is_process = self.is_cluster_process();
        Some(format!("{remote} {local} {is_process} {}", self.identity.map(|it| it.to_string()).unwrap_or_default()))
    }

    /// Returns the caller of a call that this peer relays, from its [description](Self::describe). Only an MDM for
    /// whose id `is_member` holds is believed. The caller never inherits this peer's rights.
    #[must_use]
    pub fn relayed_caller(&self, description: &str, is_member: impl Fn(u64) -> bool) -> Self {
        let is_mdm =
            self.is_cluster_process() && self.identity.is_none_or(|it| it.role == ProcessRole::Mdm && is_member(it.id));
        let parse = || {
            let mut words = description.split_whitespace();
            let caller = Self::new(Some(words.next()?.parse().ok()?), Some(words.next()?.parse().ok()?));
            let has_certificate = words.next()?.parse().ok()?;
            Some(Self { has_certificate, identity: words.next().map(str::parse).transpose().ok()?, ..caller })
        };
        let caller = parse().filter(|_| is_mdm).unwrap_or_else(|| Self::new(self.remote, self.local));
        // The caller's socket is on another host.
        Self { owner: Arc::new(OnceLock::from(None)), is_forbidden_plaintext: self.is_forbidden_plaintext, ..caller }
    }

    /// Returns the remote and the local address of the connection.
    pub fn socket_addresses(&self) -> Option<(SocketAddr, SocketAddr)> {
        self.remote.zip(self.local)
    }

    /// Returns the peer's IP address.
    pub fn address(&self) -> Option<IpAddr> {
        self.remote.map(|remote| remote.ip().to_canonical())
    }

    /// Whether the other end is authenticated as root or as this process's user, on this host.
    pub fn is_trusted_local_user(&self) -> bool {
        self.trusts_loopback && self.is_local_owner()
    }

    /// Whether root or this process's user holds the other end, whether or not that counts as authentication.
    pub(super) fn is_local_owner(&self) -> bool {
        self.local_user().is_some_and(|owner| owner == 0 || owner == process::geteuid().as_raw())
    }

    /// Returns the uid of a peer on this host, unless the peer has closed its socket already.
    pub(super) fn local_user(&self) -> Option<u32> {
        *self.owner.get_or_init(|| {
            let (remote, local) =
                self.socket_addresses().filter(|(remote, _)| remote.ip().to_canonical().is_loopback())?;
            socket_owner(remote, local)
                .inspect_err(|error| tracing::warn!(%remote, %error, "cannot determine the user of a local connection"))
                .ok()
                .flatten()
        })
    }
}

/// Returns the uid that owns the socket from `of` to `to`, or `None` if no process holds it.
fn socket_owner(of: SocketAddr, to: SocketAddr) -> io::Result<Option<u32>> {
    // Some containers lack `sock_diag`. `/proc/net/tcp` always exists, but is slow with many connections.
    owner_from_netlink(of, to).or_else(|_| owner_from_procfs(of, to))
}

fn owner_from_netlink(of: SocketAddr, to: SocketAddr) -> io::Result<Option<u32>> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(SOCK_DIAG))?;
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(NETLINK_TIMEOUT))?;
    sendto(&socket, &request(of, to), SendFlags::empty(), &SocketAddrNetlink::new(0, 0))?;
    let mut answer = [0; 512];
    let (length, _) = recv(&socket, &mut answer[..], RecvFlags::empty())?;
    let answer = &answer[..length.min(answer.len())];
    // Any other netlink message type is an error from the socket lookup, such as "no such socket".
    let kind = answer.get(4..6).map(|kind| u16::from_ne_bytes([kind[0], kind[1]]));
    let word = |at: usize| answer.get(at..at + 4)?.try_into().ok().map(u32::from_ne_bytes);
    let (Some(SOCK_DIAG_BY_FAMILY), Some(owner), Some(inode)) = (kind, word(UID_OFFSET), word(INODE_OFFSET)) else {
        return Err(io::ErrorKind::NotFound.into());
    };
    // If the connection is gone, the kernel's lookup falls back to a listener on the same port, which may be another
    // user's.
    Ok((inode != 0 && answer[STATE_OFFSET] != TCP_LISTEN).then_some(owner))
}

/// Builds a `sock_diag` request for the socket with these two addresses.
fn request(of: SocketAddr, to: SocketAddr) -> Vec<u8> {
    let of = canonical(of);
    let to = canonical(to);
    let family = if of.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let mut bytes = Vec::with_capacity(HEADER_BYTES + REQUEST_BYTES);
    bytes.extend(u32::try_from(HEADER_BYTES + REQUEST_BYTES).unwrap_or_default().to_ne_bytes());
    bytes.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend(NLM_F_REQUEST.to_ne_bytes());
    bytes.extend([0; 8]);
    bytes.extend([u8::try_from(family.as_raw()).unwrap_or_default(), IPPROTO_TCP, 0, 0]);
    // The `sock_diag` request matches sockets in any TCP state.
    bytes.extend(u32::MAX.to_ne_bytes());
    bytes.extend(of.port().to_be_bytes());
    bytes.extend(to.port().to_be_bytes());
    for address in [of.ip(), to.ip()] {
        match address {
            IpAddr::V4(v4) => bytes.extend([v4.octets().as_slice(), &[0; 12]].concat()),
            IpAddr::V6(v6) => bytes.extend(v6.octets()),
        }
    }
    // The `sock_diag` request matches any network interface, without a socket cookie.
    bytes.extend(0_u32.to_ne_bytes());
    bytes.extend([0xFF; 8]);
    bytes
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn owner_from_procfs(of: SocketAddr, to: SocketAddr) -> io::Result<Option<u32>> {
    // A kernel without IPv6 lacks `/proc/net/tcp6`.
    let ipv6 = || parse_owner(&fs::read_to_string("/proc/net/tcp6").ok()?, of, to);
    Ok(parse_owner(&fs::read_to_string("/proc/net/tcp")?, of, to).or_else(ipv6))
}

/// Finds the socket's uid in the contents of `/proc/net/tcp` or `/proc/net/tcp6`.
fn parse_owner(table: &str, of: SocketAddr, to: SocketAddr) -> Option<u32> {
    let wanted = (canonical(of), canonical(to));
    table.lines().skip(1).find_map(|line| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let ends = (parse_address(fields.next()?)?, parse_address(fields.next()?)?);
        let owner = fields.nth(4)?;
        let inode = fields.nth(1)?;
        if ends == wanted && inode != "0" { owner.parse().ok() } else { None }
    })
}

/// Parses an address like `0100007F:1F41`: native-endian 32-bit words, then the port.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (host, port) = text.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let words = (0..host.len()).step_by(8).map(|at| u32::from_str_radix(host.get(at..at + 8)?, 16).ok());
    let bytes: Vec<u8> = words.collect::<Option<Vec<u32>>>()?.into_iter().flat_map(u32::to_ne_bytes).collect();
    let ip = match bytes.len() {
        4 => IpAddr::from(<[u8; 4]>::try_from(bytes).ok()?),
        16 => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
        _ => return None,
    };
    Some(canonical(SocketAddr::new(ip, port)))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    /// Returns both ends of a TCP connection over `host`: the listener's, then the client's.
    fn connected(host: &str) -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind((host, 0)).unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (listener.accept().unwrap().0, client)
    }

    #[test]
    fn netlink_and_procfs_both_report_the_socket_owner() {
        for host in ["127.0.0.1", "::1"] {
            let (ours, _theirs) = connected(host);
            let remote = ours.peer_addr().unwrap();
            let local = ours.local_addr().unwrap();
            let us = process::geteuid().as_raw();
            assert_eq!(owner_from_procfs(remote, local).unwrap(), Some(us), "{host}, from procfs");
            assert_eq!(socket_owner(remote, local).unwrap(), Some(us), "{host}");
            assert!(Peer::new(Some(remote), Some(local)).trusting_loopback(true).is_trusted_local_user());
            assert!(!Peer::new(Some(remote), Some(local)).is_trusted_local_user(), "without loopback trust");
        }
    }

    #[test]
    fn a_relayed_caller_has_its_own_rights_and_only_an_mdm_can_vouch_for_them() {
        let peer = |host: u8, role: Option<ProcessRole>| Peer {
            has_certificate: role.is_some(),
            identity: role.map(|role| ProcessIdentity { cluster: Default::default(), role, id: host.into() }),
            ..Peer::new(Some(([192, 0, 2, host], 1).into()), Some(([192, 0, 2, 99], 2).into()))
        };
        let seen = |peer: Peer| (peer.address(), peer.is_cluster_process(), peer.identity);
        let mdm = peer(1, Some(ProcessRole::Mdm));
        let server = peer(2, Some(ProcessRole::Sds));
        let unauthenticated = peer(3, None);
        for caller in [&mdm, &server, &unauthenticated] {
            let description = caller.describe().unwrap();
            assert_eq!(seen(mdm.relayed_caller(&description, |_| true)), seen(caller.clone()));
            assert_eq!(seen(mdm.relayed_caller(&description, |_| false)), seen(peer(1, None)), "a removed MDM");
            assert_eq!(seen(server.relayed_caller(&description, |_| true)), seen(peer(2, None)));
            assert_eq!(seen(unauthenticated.relayed_caller(&description, |_| true)), seen(peer(3, None)));
        }
        assert_eq!(seen(mdm.relayed_caller("garbage", |_| true)), seen(peer(1, None)));
    }

    #[test]
    fn a_closed_socket_has_no_owner() {
        for host in ["127.0.0.1", "::1"] {
            let (ours, theirs) = connected(host);
            let remote = ours.peer_addr().unwrap();
            let local = ours.local_addr().unwrap();
            drop(theirs);
            assert_eq!(owner_from_procfs(remote, local).unwrap(), None, "{host}, from procfs");
            assert!(!Peer::new(Some(remote), Some(local)).trusting_loopback(true).is_trusted_local_user(), "{host}");
        }
    }

    #[test]
    fn a_listener_on_the_port_of_a_vanished_peer_is_not_that_peer() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(
            !Peer::new(listener.local_addr().ok(), "127.0.0.1:1".parse().ok())
                .trusting_loopback(true)
                .is_trusted_local_user()
        );
    }

    #[test]
    fn a_remote_or_missing_peer_is_not_a_trusted_local_user() {
        let local = "127.0.0.1:1".parse().ok();
        assert!(!Peer::new("192.0.2.1:1".parse().ok(), local).trusting_loopback(true).is_trusted_local_user());
        assert!(!Peer::new("127.0.0.1:1".parse().ok(), local).trusting_loopback(true).is_trusted_local_user());
        assert!(!Peer::new(None, local).trusting_loopback(true).is_trusted_local_user());
    }

    #[test]
    fn another_users_socket_is_not_taken_for_ours() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n   \
                     0: 0100007F:1F41 0100007F:C350 01 00000000:00000000 00:00000000 00000000  1000        0 42 1\n";
        let one = "127.0.0.1:8001".parse().unwrap();
        let other = "127.0.0.1:50000".parse().unwrap();
        assert_eq!(parse_owner(table, one, other), Some(1_000));
        assert_eq!(parse_owner(table, other, one), None, "that is the other end");
        assert_eq!(parse_owner("garbage\n0: x y z", one, other), None);
    }
}
