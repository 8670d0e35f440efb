//! Wrong secrets, unknown hosts and malformed PDUs, while another host does IO.

use std::net::TcpStream;

use pflex_jepsen::nvme::{self, Command, Controller, Host, NvmeError, Queue};

use crate::{
    kit::io::eventually,
    nvme::fabric::{Fabric, create_host, host, namespaces, status},
};

#[test]
fn bad_input_gets_its_error_and_does_not_disturb_a_connected_host() {
    let fabric = Fabric::start();
    let mut controller = fabric.connect(1);
    controller.io.write(1, 0, &[7; 512]).unwrap();
    an_nqn_alone_proves_nothing(&fabric, controller.id);
    let guest = a_host_reaches_only_its_own_subsystem(&fabric);
    malformed_pdus_end_their_connection(&fabric);
    silent_connections_end(&fabric, &guest);

    fabric.cluster.expect(0, "host set web --new-secrets");
    let connect = |host| Controller::connect(fabric.address(1), host, &fabric.subsystem_nqn);
    let renewed = host(&fabric.cluster, "web");
    eventually("the new secrets work", || connect(&renewed).ok());
    assert!(matches!(connect(&fabric.host), Err(NvmeError::Authentication(1))));
    assert_eq!(controller.io.read(1, 0, 512).unwrap(), [7; 512]);
}

fn an_nqn_alone_proves_nothing(fabric: &Fabric, controller: u16) {
    let connect = |host: &Host, queue| Queue::connect(fabric.address(1), host, &fabric.subsystem_nqn, queue);
    let without_secret = Host { secret: None, ..fabric.host.clone() };
    let wrong_secret = Host { secret: fabric.host.controller_secret.clone(), ..fabric.host.clone() };
    for queue in [(0xffff, 0), (controller, 2)] {
        let (mut unauthenticated, _) = connect(&without_secret, queue).unwrap();
        assert_eq!(status(unauthenticated.read(1, 0, 512)), 0x191);
        assert!(matches!(connect(&wrong_secret, queue), Err(NvmeError::Authentication(1))));
    }
    assert_eq!(status(connect(&fabric.host, (controller, 1))), 0x0c, "that queue exists");
    assert_eq!(status(connect(&fabric.host, (controller, 33))), 0x182);
    let mut late = Queue::open(fabric.address(1), &fabric.host).unwrap();
    let mut data = [0; 1024];
    // A host goes on to connect its queues while its admin queue breaks.
    let (admin, ended) = Queue::connect_admin(fabric.address(1), &fabric.host, &fabric.subsystem_nqn).unwrap();
    drop((connect(&fabric.host, (ended, 1)).unwrap(), admin));
    eventually("the gateway notices", || {
        matches!(connect(&fabric.host, (ended, 1)), Err(NvmeError::Status(0x182))).then_some(())
    });
    data[16..18].copy_from_slice(&ended.to_le_bytes());
    data[512..][..fabric.host.nqn.len()].copy_from_slice(fabric.host.nqn.as_bytes());
    data[256..][..fabric.subsystem_nqn.len()].copy_from_slice(fabric.subsystem_nqn.as_bytes());
    late.submit(Command::fabrics(1).dword(10, 1 << 16).dword(11, 127), &data).unwrap();
    let refusal = late.complete().unwrap();
    assert_eq!((refusal.status, refusal.may_retry), (0x182, true), "a controller that has ended");
    let unknown = Host { nqn: "nqn.2014-08.com.example:unknown".into(), ..fabric.host.clone() };
    assert_eq!(status(connect(&unknown, (0xffff, 0))), 0x184);
    assert_eq!(status(nvme::discover(fabric.address(1), &unknown)), 0x184);
}

/// Returns a host without authentication, and its subsystem.
fn a_host_reaches_only_its_own_subsystem(fabric: &Fabric) -> (Host, String) {
    let guest = Host { digests: false, ..create_host(&fabric.cluster, "guest", "--no-auth") };
    let (subsystem, _) = eventually("the host is known", || nvme::discover(fabric.address(1), &guest).ok()).remove(0);
    assert_eq!(status(Controller::connect(fabric.address(1), &guest, &fabric.subsystem_nqn)), 0x182);
    let mut own = Controller::connect(fabric.address(1), &guest, &subsystem).unwrap();
    assert_eq!((namespaces(&own), status(own.io.read(1, 0, 512))), (vec![], 0x0b));
    (guest, subsystem)
}

fn malformed_pdus_end_their_connection(fabric: &Fabric) {
    let header = |start: [u8; 4], length: u32| [&start[..], &length.to_le_bytes(), &[0; 68]].concat();
    for (digests, pdu, expected) in [
        (false, header([0x33, 0, 72, 0], 72), 1),
        (false, header([4, 0, 71, 0], 72), 1),
        (false, header([4, 0, 72, 8], 100), 1),
        (false, header([0, 0, 128, 0], 128), 2),
        (false, header([6, 0, 24, 24], 100), 2),
        (true, header([4, 1, 72, 0], 76), 3),
        (false, header([4, 0, 72, 72], u32::MAX), 5),
    ] {
        let mut queue = Queue::open(fabric.address(1), &Host { digests, ..Host::default() }).unwrap();
        queue.send_raw(&pdu).unwrap();
        assert!(matches!(queue.complete(), Err(NvmeError::Terminated(status)) if status == expected), "{pdu:?}");
    }
}

fn silent_connections_end(fabric: &Fabric, (guest, subsystem): &(Host, String)) {
    let crowd: Vec<_> = (0..200).map(|_| TcpStream::connect(fabric.address(1)).unwrap()).collect();
    let mut unconnected = Queue::open(fabric.address(1), guest).unwrap();
    assert_eq!(status(unconnected.run(Command::identify(1, 0), &[])), 0x0c);
    let impatient = Host { keep_alive_ms: 2_000, ..guest.clone() };
    let (mut admin, _) = Queue::connect_admin(fabric.address(1), &impatient, subsystem).unwrap();
    for queue in [&mut admin, &mut unconnected] {
        let closed = queue.complete();
        assert!(
            matches!(&closed, Err(NvmeError::Connection(it)) if it.kind() == std::io::ErrorKind::UnexpectedEof),
            "{closed:?}"
        );
    }
    drop(crowd);
}
