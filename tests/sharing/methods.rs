//! Calls every gRPC method with one project's key, in generated requests that name another project's objects.
//!
//! The oracle: a closed method is refused, no reply tells a name of the other project that the request lacked, no
//! successful reply has such a name at all, and an administrator sees no change outside the caller's project.

use std::collections::BTreeMap;

use pflex_proto::{
    auth::rules::{RequiredAccess, Rule},
    dry_run_path_prefix::PREFIX,
    grpc_error_status::PARTIAL,
    pb,
    rpc::Raw,
};
use prost::{
    Message as _,
    encoding::{WireType, encode_key, encode_varint},
};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet, field_descriptor_proto::Type};
use tonic::{Code, Request, Status, transport::Channel};

use super::{FOREIGN, others, two_teams};
use crate::kit::Cluster;

const REQUESTS_PER_METHOD: usize = 24;

/// Fills requests from the values that suit each field's name.
struct Generator {
    messages: BTreeMap<String, DescriptorProto>,
    texts: BTreeMap<&'static str, Vec<String>>,
    numbers: BTreeMap<&'static str, Vec<u64>>,
    dice: u64,
}

impl Generator {
    fn new(cluster: &Cluster, files: &FileDescriptorSet) -> Self {
        let mut messages = BTreeMap::new();
        for message in files.file.iter().flat_map(|file| &file.message_type) {
            let name = format!(".pflex.v1.{}", message.name());
            messages.extend(message.nested_type.iter().map(|it| (format!("{name}.{}", it.name()), it.clone())));
            messages.insert(name, message.clone());
        }
        let foreign = |list: &str, key: &str| {
            let rows = cluster.json(&format!("{list} -o json"));
            let rows = rows.as_array().unwrap().iter().filter(|row| row.to_string().contains(FOREIGN));
            let values: Vec<_> = rows.map(|row| row[key].clone()).collect();
            assert!(!values.is_empty() && !values.iter().any(|value| value.is_null()), "{list} has no {key}");
            values
        };
        let ids = |list, key| foreign(list, key).iter().map(|id| id.as_u64().unwrap()).collect::<Vec<_>>();
        let names = |list, key| foreign(list, key).iter().map(|it| it.as_str().unwrap().to_owned()).collect::<Vec<_>>();
        let named =
            |list| [names(list, "name"), ids(list, "id").iter().map(|id| format!("id:{id}")).collect()].concat();
        let and = |mut all: Vec<String>, more: &[&str]| {
            all.extend(more.iter().map(|&name| name.to_owned()));
            all
        };
        let [volumes, snapshots, clients, schedules] =
            ["volume list", "snapshot list", "sdc list", "schedule list"].map(named);
        let unowned = ["", "demo", "sdc1", "sds1", "default", "shop-new-name"];
        let texts = [
            ("name", and([&volumes[..], &snapshots, &clients, &schedules].concat(), &unowned)),
            ("new-volume", and([&volumes[..], &snapshots].concat(), &unowned)),
            ("new-client", and(clients.clone(), &unowned)),
            ("volume source sources", and(volumes, &["", "demo", "shop-idle"])),
            ("snapshot snapshots", and(snapshots, &["shop-idle@shop-snap"])),
            ("sdc", and(clients, &["sdc1", "shop-host"])),
            ("schedule", and(schedules, &["", "shop-daily"])),
            ("backup", and(names("backup list", "id"), &[""])),
            ("object", and(vec![format!("volume {FOREIGN}-db")], &[""])),
            ("project", and(vec![FOREIGN.to_owned()], &[""])),
            ("new_name key value", vec!["shop-renamed".to_owned()]),
        ];
        let numbers = [
            ("volume_id", ids("volume list", "id")),
            ("sdc_id", ids("sdc list", "id")),
            ("job_id", [ids("backup job list", "id"), vec![0]].concat()),
            ("id", ids("cluster join-token list", "id")),
            // Barriers share their ids with schedules, and are among the first.
            ("group_id", (0..8).collect()),
            ("size_bytes", vec![1 << 20, 8 << 20]),
            ("valid_ms for_ms", vec![60_000]),
            ("every_minutes", vec![2_880]),
            ("keep iops_limit", vec![3]),
        ];
        let texts = texts.into_iter().flat_map(|(keys, all)| keys.split(' ').map(move |key| (key, all.clone())));
        let numbers = numbers.into_iter().flat_map(|(keys, all)| keys.split(' ').map(move |key| (key, all.clone())));
        Self { messages, texts: texts.collect(), numbers: numbers.collect(), dice: 1 }
    }

    fn roll(&mut self, sides: usize) -> usize {
        self.dice = self.dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.dice >> 33) as usize % sides
    }

    fn message(&mut self, name: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        for field in self.messages[name].field.clone().iter().filter(|field| field.name() != "request") {
            // A name is free for another kind of object, so a creation is tried only with those of its own kind.
            let key = match (name.trim_start_matches(".pflex.v1."), field.name()) {
                ("CreateSdcRequest" | "CreateJoinTokenRequest" | "CreateHostByPolicyRequest", "name") => "new-client",
                ("CreateVolumeRequest" | "CloneVolumeRequest", "name") => "new-volume",
                ("SnapshotTarget", "name") => "new_name",
                (_, key) => key,
            };
            self.field(field, key, &mut bytes);
        }
        bytes
    }

    fn field(&mut self, field: &FieldDescriptorProto, key: &str, bytes: &mut Vec<u8>) {
        let text = self.texts.get(key).cloned();
        let number = self.numbers.get(key).cloned();
        let value = match (field.r#type(), text, number) {
            (Type::String, Some(all), _) => Ok(all[self.roll(all.len())].clone().into_bytes()),
            (Type::Message, ..) if self.roll(4) > 0 && field.name() != "calendar" => {
                Ok(self.message(field.type_name()))
            }
            (Type::Uint32 | Type::Uint64, _, Some(all)) => Err(all[self.roll(all.len())]),
            // The kinds of a client, a volume and a schedule in their several enums.
            (Type::Enum, ..) if field.name() == "kind" => Err([2, 3, 4, 5, 6, 6, 8][self.roll(7)]),
            (Type::Bool, ..) => Err(u64::from(self.roll(3) == 0)),
            _ => return,
        };
        let wire = if value.is_ok() { WireType::LengthDelimited } else { WireType::Varint };
        encode_key(field.number().unsigned_abs(), wire, bytes);
        encode_varint(value.as_ref().map_or_else(|number| *number, |text| text.len() as u64), bytes);
        bytes.extend(value.unwrap_or_default());
    }
}

/// Returns the bytes of all replies, whether or not the method streams them.
async fn call(channel: &Channel, key: &str, path: &str, request: Vec<u8>) -> Result<Vec<u8>, Status> {
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    let mut request = Request::new(request.into());
    request.metadata_mut().insert("authorization", format!("Bearer {key}").parse().unwrap());
    grpc.ready().await.unwrap();
    let response = grpc.server_streaming(request, path.parse().unwrap(), Raw).await?;
    // The reply of a dry run is empty, and so hides nothing.
    let is_marked = response.metadata().get(PARTIAL).is_some_and(|project| project == "shop");
    assert!(is_marked || path.starts_with(PREFIX), "the reply of {path} does not say that it is partial");
    let mut replies = response.into_inner();
    let mut all = Vec::new();
    while let Some(reply) = replies.message().await? {
        all.extend(reply);
    }
    Ok(all)
}

fn is_foreign(bytes: &[u8]) -> bool {
    memchr::memmem::find(bytes, FOREIGN.as_bytes()).is_some()
}

/// Returns the first violation, on MDMs with this planted bug.
#[tokio::main(flavor = "current_thread")]
async fn violation(planted: &str) -> Option<String> {
    let cluster =
        Cluster::start_in([("PLANTED_MDM_BUG", planted.to_owned())].into(), "--mdm 1 --sds 2 --sdc 1", |_, _| {});
    let shop = two_teams(&cluster);
    let files = FileDescriptorSet::decode(pb::DESCRIPTORS).unwrap();
    let before = others(&cluster);
    let mut generator = Generator::new(&cluster, &files);
    let channel = Channel::from_shared(format!("http://{}", cluster.at(8001))).unwrap().connect().await.unwrap();
    let mut answered = 0;
    for service in files.file.iter().flat_map(|file| &file.service) {
        for method in &service.method {
            let path = format!("/pflex.v1.{}/{}", service.name(), method.name());
            // These need no credential, so a project's gains nothing.
            if Rule::of(&path).access == RequiredAccess::Public {
                continue;
            }
            let is_open = Rule::of(&path).in_project.is_some();
            for round in 0..if is_open { REQUESTS_PER_METHOD } else { 2 } {
                let request = generator.message(method.input_type());
                let path = if round == 1 { format!("{PREFIX}{path}") } else { path.clone() };
                let named_foreign = is_foreign(&request);
                let reply = call(&channel, &shop.key, &path, request.clone()).await;
                answered += usize::from(reply.is_ok());
                let is_wrong = match &reply {
                    Ok(reply) => !is_open || is_foreign(reply),
                    Err(status) if !is_open => ![Code::PermissionDenied, Code::Unimplemented].contains(&status.code()),
                    Err(status) => status.message().contains(FOREIGN) && !named_foreign,
                };
                if is_wrong {
                    let [request, reply] = [&request, &reply.unwrap_or_else(|it| it.to_string().into())]
                        .map(|it| String::from_utf8_lossy(it).into_owned());
                    return Some(format!("{path} answered {request:?} with {reply:?}"));
                }
            }
        }
    }
    assert!(answered > 200, "only {answered} requests were valid");
    let after = others(&cluster);
    let changed: Vec<_> = before
        .iter()
        .filter(|row| !after.contains(row))
        .chain(after.iter().filter(|row| !before.contains(row)))
        .collect();
    (!changed.is_empty()).then(|| format!("changed outside the project: {changed:#?}"))
}

#[test]
fn no_method_shows_or_changes_the_objects_of_another_project() {
    assert_eq!(violation(""), None);
}

#[test]
fn a_state_machine_that_does_not_check_projects_is_found() {
    assert!(violation("unconfined-commands").is_some());
}

#[test]
fn lists_that_are_not_filtered_are_found() {
    assert!(violation("unconfined-lists").is_some());
}
