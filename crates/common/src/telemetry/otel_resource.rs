//! The OpenTelemetry resource attributes, which identify this process in all its telemetry.
//!
//! Some are known only later, such as a storage server's cluster, so attributes can be added at run time.

use std::sync::{Mutex, PoisonError};

use crate::host_and_process_info;

/// The OpenTelemetry resource attribute for the process's name in its cluster, such as `sds1`.
pub const INSTANCE: &str = "service.instance.id";
/// The OpenTelemetry resource attribute for the uuid of the process's cluster.
pub const CLUSTER: &str = "pflex.cluster.id";

const SERVICE: &str = "service.name";
const VERSION: &str = "service.version";
const NODE: &str = "host.name";

/// OpenTelemetry resource attributes as (name, value) pairs, sorted by name.
pub(super) type Attributes = Vec<(String, String)>;

static ATTRIBUTES: Mutex<Attributes> = Mutex::new(Vec::new());

/// Sets a resource attribute. Values from the environment (`OTEL_RESOURCE_ATTRIBUTES`, `OTEL_SERVICE_NAME`) take
/// precedence.
pub fn set_attribute(name: &str, value: impl ToString) {
    set(&mut ATTRIBUTES.lock().unwrap_or_else(PoisonError::into_inner), name, value.to_string());
}

/// Returns the OpenTelemetry resource attributes that currently identify this process.
pub(super) fn attributes() -> Attributes {
    let mut attributes = ATTRIBUTES.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let given = std::env::var("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
    for (name, value) in parse(&given) {
        set(&mut attributes, &name, value);
    }
    if let Some(name) = std::env::var("OTEL_SERVICE_NAME").ok().filter(|name| !name.is_empty()) {
        set(&mut attributes, SERVICE, name);
    }
    attributes
}

/// Sets the OpenTelemetry resource attributes known at startup: service name, version and host name. The host, which
/// in Kubernetes is the pod, also names the instance, until the process sets a name of its own.
pub(super) fn init(service: &str) {
    set_attribute(SERVICE, service);
    set_attribute(VERSION, env!("CARGO_PKG_VERSION"));
    let node = host_and_process_info::name();
    if node.is_empty() {
        set_attribute(INSTANCE, std::process::id());
    } else {
        set_attribute(INSTANCE, &node);
        set_attribute(NODE, node);
    }
}

fn set(attributes: &mut Attributes, name: &str, value: String) {
    match attributes.binary_search_by(|(known, _)| known.as_str().cmp(name)) {
        Ok(at) => attributes[at].1 = value,
        Err(at) => attributes.insert(at, (name.to_owned(), value)),
    }
}

/// Parses `name=value,name=value` with percent-encoded values, skipping malformed parts.
pub(super) fn parse(text: &str) -> Attributes {
    let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
    let pairs = pairs.map(|(name, value)| (name.trim().to_owned(), decode(value.trim())));
    pairs.filter(|(name, _)| !name.is_empty()).collect()
}

fn decode(value: &str) -> String {
    let mut bytes = Vec::with_capacity(value.len());
    let mut rest = value.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        let code = after.get(..2).filter(|_| *first == b'%').and_then(|digits| std::str::from_utf8(digits).ok());
        match code.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => {
                bytes.push(byte);
                rest = &after[2..];
            }
            None => {
                bytes.push(*first);
                rest = after;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_environments_attributes_are_read_as_the_specification_writes_them() {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(
            parse("a=1, b = x%2Cy%20z ,c=%zz%4,=5,nonsense,d=a=b"),
            [pair("a", "1"), pair("b", "x,y z"), pair("c", "%zz%4"), pair("d", "a=b")]
        );
        assert_eq!(parse(""), []);
    }

    #[test]
    fn a_process_without_a_name_of_its_own_has_an_instance_id() {
        init("pflex-operator");
        assert!(attributes().iter().any(|(name, value)| name == INSTANCE && !value.is_empty()));
    }

    #[test]
    fn a_later_value_replaces_an_earlier_one() {
        let mut attributes = Vec::new();
        for (name, value) in [("b", "1"), ("a", "2"), ("b", "3")] {
            set(&mut attributes, name, value.to_owned());
        }
        assert_eq!(attributes, [("a".to_owned(), "2".to_owned()), ("b".to_owned(), "3".to_owned())]);
    }
}
