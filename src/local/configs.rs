//! Generates each daemon's configuration file for `up`. A file is written only when its daemon is first created, so an
//! operator's edits are kept.

use pflex_common::{durable, net::Endpoint};
use pflex_mdm::daemon::{Limits, MdmConfigFile, MemberFile};
use pflex_proto::ids::{MdmId, StoreUuid};
use toml::{Table, Value};

use super::{
    layout::{Kind, Layout, Process},
    marker::Marker,
};
use crate::{daemon::PID_FILE, error::Failure};

const HEADER: &str = "# Generated once by `pflex up`; your edits are kept.\n";
/// Linux's limit on the length of a unix socket path.
const MOST_SOCKET_PATH_BYTES: usize = 107;

/// Writes the configuration file of a new daemon.
pub(super) fn write(layout: &Layout, marker: &Marker, process: Process) -> Result<(), Failure> {
    let path = layout.config_file(process);
    let mut table = match process.kind {
        Kind::Mdm => mdm_table(layout, marker, process),
        Kind::Sds => sds(layout, marker, process),
        Kind::Sdc => sdc(layout, marker, process),
        Kind::Mgmt => mgmt(layout, marker, process),
    };
    table.insert(PID_FILE.to_owned(), text(layout.pid_file(process).display()));
    let content = format!("{HEADER}{}", toml::to_string(&table).expect("a table is TOML"));
    durable::create_dir(&layout.process_dir(process))
        .and_then(|()| durable::replace(&path, content.as_bytes()))
        .map_err(|error| Failure::io(&error, error.io().kind().into()).cause(error))
}

/// Builds an MDM's configuration. All members list the same store UUIDs, so that each can recognise a foreign store.
pub(super) fn mdm(layout: &Layout, marker: &Marker, process: Process) -> MdmConfigFile {
    let member = |(process, store): (Process, &StoreUuid)| {
        let (api, raft) = (layout.port(process, "client API"), layout.port(process, "Raft"));
        MemberFile { id: mdm_id(process), api, raft, store: *store }
    };
    MdmConfigFile {
        cluster: marker.cluster_id,
        id: mdm_id(process),
        data_dir: layout.data_dir(process),
        listen_api: None,
        listen_raft: None,
        members: layout.of_kind(Kind::Mdm, marker.counts().mdm).zip(&marker.stores).map(member).collect(),
        join: None,
        limits: Limits::default(),
    }
}

fn mdm_id(process: Process) -> MdmId {
    MdmId(process.number.into())
}

fn mdm_table(layout: &Layout, marker: &Marker, process: Process) -> Table {
    Table::try_from(mdm(layout, marker, process)).expect("a configuration is a table")
}

fn sds(layout: &Layout, marker: &Marker, process: Process) -> Table {
    let size = i64::try_from(marker.device_size_bytes).expect("a size on this machine's disks fits");
    let device = |number| {
        let path = text(layout.device_file(process, number).display());
        Value::Table(table([("path", path), ("size_bytes", Value::Integer(size))]))
    };
    table([
        ("name", text(process.name())),
        ("mdm", members(layout, marker)),
        ("data_dir", text(layout.data_dir(process).display())),
        ("data", at(layout, process, "data")),
        ("control", at(layout, process, "control")),
        ("management", at(layout, process, "management")),
        ("device", Value::Array((0..marker.devices).map(device).collect())),
    ])
}

fn sdc(layout: &Layout, marker: &Marker, process: Process) -> Table {
    let mut table = table([
        ("name", text(process.name())),
        ("mdm", members(layout, marker)),
        ("data_dir", text(layout.data_dir(process).display())),
        ("control", at(layout, process, "control")),
        ("management", at(layout, process, "management")),
        ("nbd", at(layout, process, "NBD")),
        ("nbd_own_user_only", Value::Boolean(true)),
    ]);
    // A deep directory exceeds the socket path limit; NBD over TCP is always available.
    let socket = layout.nbd_socket(process);
    if socket.as_os_str().len() <= MOST_SOCKET_PATH_BYTES {
        table.insert("nbd_socket".to_owned(), text(socket.display()));
    }
    table
}

fn mgmt(layout: &Layout, marker: &Marker, process: Process) -> Table {
    table([
        ("name", text(process.name())),
        ("mdm", members(layout, marker)),
        ("data_dir", text(layout.data_dir(process).display())),
        ("listen", at(layout, process, "console")),
    ])
}

fn members(layout: &Layout, marker: &Marker) -> Value {
    let list = layout.mdm_members(marker.counts().mdm);
    Value::Array(list.iter().map(text::<&Endpoint>).collect())
}

fn at(layout: &Layout, process: Process, plane: &str) -> Value {
    text(layout.port(process, plane))
}

fn text<T: ToString>(value: T) -> Value {
    Value::String(value.to_string())
}

fn table<const N: usize>(pairs: [(&str, Value); N]) -> Table {
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

#[cfg(test)]
mod tests {
    use pflex_mdm::daemon::MdmConfig;
    use uuid::Uuid;

    use super::*;
    use crate::local::{layout::Counts, plan::Plan};

    fn written(kind: Kind) -> Table {
        let dir = tempfile::tempdir().unwrap();
        let counts = Counts { mdm: 3, sds: 3, sdc: 1 };
        let plan = Plan { counts, port_offset: 0, device_size_bytes: 1 << 30, devices: 2 };
        let marker = Marker::new(&plan, Uuid::new_v4);
        let layout = marker.layout(dir.path().to_owned());
        let process = layout.process(kind, 1);
        write(&layout, &marker, process).unwrap();
        let mut table: Table = std::fs::read_to_string(layout.config_file(process)).unwrap().parse().unwrap();
        assert!(table.remove(PID_FILE).is_some());
        table
    }

    #[test]
    fn an_mdm_takes_what_is_written_for_it() {
        let file: MdmConfigFile = written(Kind::Mdm).try_into().unwrap();
        assert_eq!((file.id, file.members.len()), (MdmId(1), 3));
        MdmConfig::try_from(file).unwrap();
    }

    #[test]
    fn an_sds_takes_what_is_written_for_it() {
        let file: pflex_sds::daemon::ConfigFile = written(Kind::Sds).try_into().unwrap();
        assert_eq!((file.name.as_str(), file.device.len(), file.device[1].size_bytes), ("sds1", 2, 1 << 30));
        file.validate().unwrap();
    }

    #[test]
    fn the_sample_of_an_sds_is_a_configuration() {
        let file: pflex_sds::daemon::ConfigFile = toml::from_str(include_str!("../../deploy/sds.toml")).unwrap();
        assert_eq!((file.device.len(), file.device[0].format_if_blank), (2, true));
        file.validate().unwrap();
    }

    #[test]
    fn a_console_takes_what_is_written_for_it_and_its_sample() {
        let file: pflex_mgmt::ConfigFile = written(Kind::Mgmt).try_into().unwrap();
        assert_eq!((file.listen.port(), file.mdm.len()), (5000, 3));
        file.validate().unwrap();
        let sample: pflex_mgmt::ConfigFile = toml::from_str(include_str!("../../deploy/mgmt.toml")).unwrap();
        sample.validate().unwrap();
    }

    #[test]
    fn an_sdc_takes_what_is_written_for_it() {
        let file: pflex_sdc::daemon::ConfigFile = written(Kind::Sdc).try_into().unwrap();
        let config = file.validate().unwrap();
        assert_eq!((config.name.as_str(), config.nbd.told.port(), config.mdm.len()), ("sdc1", 8005, 3));
    }
}
