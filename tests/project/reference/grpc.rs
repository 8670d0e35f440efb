//! The gRPC reference, from the compiled `.proto` files and the error reasons.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::{
    auth::rules::{RequiredAccess, Rule},
    grpc_error_status::Reason,
    pb,
};
use prost::Message as _;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet,
    ServiceDescriptorProto, field_descriptor_proto::Label,
};

use super::{escaped, table};

const HEAD: &str = "\
# gRPC reference

The methods that the MDMs offer to users, in the package `pflex.v1`. [The gRPC API](../guides/grpc.md) explains how to
call them. Each role includes the lower ones: monitor, operator, admin. Labels such as S17 name
[safety rules](../dev/data-safety.md). `make reference` generates this page from `proto/pflex/`.
";
const PACKAGE: &str = ".pflex.v1.";
/// Services that have roles, but not on the MDMs' client port.
const SERVED_ELSEWHERE: &[&str] = &["Process", "SdcAttachments", "SdcManagement", "SdsManagement"];

// The field numbers in `descriptor.proto`, of which the path of a comment consists.
const FILE_MESSAGES: i32 = 4;
const FILE_ENUMS: i32 = 5;
const FILE_SERVICES: i32 = 6;
const NESTED_MESSAGES: i32 = 3;
const NESTED_ENUMS: i32 = 4;
/// A message's fields, an enum's values and a service's methods.
const MEMBERS: i32 = 2;

#[test]
fn the_page_is_up_to_date() {
    let files = FileDescriptorSet::decode(pb::DESCRIPTORS).unwrap().file;
    let mut services = BTreeMap::new();
    let mut types = BTreeMap::new();
    for file in files.iter().filter(|file| file.package() == "pflex.v1") {
        let root = Place { file, path: Vec::new() };
        services.extend(root.each(FILE_SERVICES, &file.service).map(|(place, it)| (it.name(), (place, it))));
        types.extend(root.each(FILE_ENUMS, &file.enum_type).map(|(place, it)| enumeration("", &place, it)));
        for (place, it) in root.each(FILE_MESSAGES, &file.message_type) {
            add_message(&mut types, "", &place, it);
        }
    }

    let mut index = Vec::new();
    let mut sections = String::new();
    let mut internal = Vec::new();
    let mut wanted = vec!["ErrorCause".to_owned()];
    for (name, (place, service)) in &services {
        match service_section(place, service, &mut wanted) {
            Some(section) => {
                index.push([link(name), place.comment()]);
                sections += &section;
            }
            None => internal.push([format!("`{name}`"), format!("`{}`", place.file.name())]),
        }
    }
    let mut used = BTreeSet::new();
    while let Some(name) = wanted.pop() {
        if used.insert(name.clone()) {
            wanted.extend(types[&name].refers_to.iter().cloned());
        }
    }

    let mut page = HEAD.to_owned() + &table(["service", "purpose"], index);
    page += "\n## Internal services\n\nThe cluster's processes and the command line call these among themselves.\n";
    page += &table(["service", "file"], internal);
    page +=
        "\n## Error reasons\n\nThe values of the metadata `pflex-reason`. [ErrorCause](#errorcause) narrows some.\n";
    let reason = |it: &Reason| [format!("`{}`", it.as_str()), format!("{:?}", it.code()), it.description().to_owned()];
    page += &table(["reason", "status", "meaning"], Reason::ALL.iter().map(reason));
    page += &format!("\n## Services\n{sections}\n## Messages and enums\n");
    page.extend(used.iter().map(|name| types[name].section.as_str()));
    super::check_page("grpc.md", &page);
}

/// A declaration in a `.proto` file.
struct Place<'a> {
    file: &'a FileDescriptorProto,
    path: Vec<i32>,
}

impl<'a> Place<'a> {
    /// Pairs the `items` of this declaration's field `number` with their places.
    fn each<T>(&self, number: i32, items: &'a [T]) -> impl Iterator<Item = (Self, &'a T)> {
        let place = move |at| Self { file: self.file, path: [self.path.as_slice(), &[number, at]].concat() };
        (0..).map(place).zip(items)
    }

    fn comment(&self) -> String {
        let mut locations = self.file.source_code_info.iter().flat_map(|info| &info.location);
        let location = locations.find(|location| location.path == self.path).expect("descriptors have comments");
        let lines = location.leading_comments().lines().chain(location.trailing_comments().lines());
        lines.map(str::trim).collect::<Vec<_>>().join("\n")
    }

    fn heading(&self, name: &str) -> String {
        match escaped(&self.comment()).as_str() {
            "" => format!("\n### {name}\n"),
            comment => format!("\n### {name}\n\n{comment}\n"),
        }
    }
}

/// A message or an enum.
struct Type {
    section: String,
    refers_to: Vec<String>,
}

/// Renders a service, unless it has no method for users, and adds the messages of those methods to `wanted`.
fn service_section<'a>(
    place: &Place<'a>,
    service: &'a ServiceDescriptorProto,
    wanted: &mut Vec<String>,
) -> Option<String> {
    let mut rows = Vec::new();
    let mut internal = Vec::new();
    for (at, method) in place.each(MEMBERS, &service.method) {
        let rule = Rule::of(&format!("/pflex.v1.{}/{}", service.name(), method.name()));
        let role = match rule.access {
            RequiredAccess::Public => "none",
            RequiredAccess::Role(role) if !SERVED_ELSEWHERE.contains(&service.name()) => role.label(),
            RequiredAccess::Role(_)
            | RequiredAccess::Component
            | RequiredAccess::Server
            | RequiredAccess::Client
            | RequiredAccess::Console => {
                internal.push(format!("`{}`", method.name()));
                continue;
            }
        };
        let [request, reply] = [method.input_type(), method.output_type()].map(local_name);
        let stream = if method.server_streaming() { "stream of " } else { "" };
        let types = format!("{} → {stream}{}", link(request), link(reply));
        let in_project = match rule.in_project {
            Some(RequiredAccess::Role(role)) => role.label(),
            Some(_) => role,
            None => "closed",
        };
        let dry_run = if rule.has_dry_run { "yes" } else { "" };
        let name = format!("`{}`", method.name());
        rows.push([name, types, role.to_owned(), in_project.to_owned(), dry_run.to_owned(), at.comment()]);
        wanted.extend([request, reply].map(str::to_owned));
    }
    if rows.is_empty() {
        return None;
    }
    let mut section = place.heading(service.name())
        + &table(["method", "request → reply", "role", "in a project", "dry run", "notes"], rows);
    section += &format!("\nDefined in `{}`.", place.file.name());
    if !internal.is_empty() {
        section += &format!(" Internal methods: {}.", internal.join(", "));
    }
    Some(section + "\n")
}

fn add_message<'a>(types: &mut BTreeMap<String, Type>, scope: &str, place: &Place<'a>, message: &'a DescriptorProto) {
    let name = format!("{scope}{}", message.name());
    let mut refers_to = Vec::new();
    let mut type_of = |field: &FieldDescriptorProto| match local_name(field.type_name()) {
        "" => field.r#type().as_str_name().trim_start_matches("TYPE_").to_lowercase(),
        other => {
            refers_to.push(other.to_owned());
            link(other)
        }
    };
    let fields = place.each(MEMBERS, &message.field).map(|(at, field)| {
        let mut maps = message.nested_type.iter().filter(|it| it.options.as_ref().is_some_and(|it| it.map_entry()));
        let map = maps.find(|entry| field.type_name() == format!("{PACKAGE}{name}.{}", entry.name()));
        let oneof = field.oneof_index.map(|at| message.oneof_decl[usize::try_from(at).unwrap()].name());
        let kind = match (map, oneof) {
            (Some(entry), _) => format!("map of {} to {}", type_of(&entry.field[0]), type_of(&entry.field[1])),
            _ if field.proto3_optional() => format!("optional {}", type_of(field)),
            _ if field.label() == Label::Repeated => format!("repeated {}", type_of(field)),
            (None, Some(oneof)) => format!("{}, one of `{oneof}`", type_of(field)),
            (None, None) => type_of(field),
        };
        [format!("`{}`", field.name()), kind, at.comment()]
    });
    let fields = table(["field", "type", "notes"], fields);
    let section = place.heading(&name) + if fields.is_empty() { "\nNo fields.\n" } else { fields.as_str() };

    let scope = format!("{name}.");
    types.insert(name, Type { section, refers_to });
    types.extend(place.each(NESTED_ENUMS, &message.enum_type).map(|(at, it)| enumeration(&scope, &at, it)));
    for (at, nested) in place.each(NESTED_MESSAGES, &message.nested_type) {
        // The entry of a map is not declared in the file.
        if !nested.options.as_ref().is_some_and(|it| it.map_entry()) {
            add_message(types, &scope, &at, nested);
        }
    }
}

fn enumeration<'a>(scope: &str, place: &Place<'a>, enumeration: &'a EnumDescriptorProto) -> (String, Type) {
    let name = format!("{scope}{}", enumeration.name());
    let values = place.each(MEMBERS, &enumeration.value).map(|(at, it)| [format!("`{}`", it.name()), at.comment()]);
    let section = place.heading(&name) + &table(["value", "notes"], values);
    (name, Type { section, refers_to: Vec::new() })
}

fn local_name(full: &str) -> &str {
    full.trim_start_matches(PACKAGE)
}

fn link(name: &str) -> String {
    format!("[{name}](#{})", name.replace('.', "").to_lowercase())
}
