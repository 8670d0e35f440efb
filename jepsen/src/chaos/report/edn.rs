//! Converts the journal to Jepsen's history format: one EDN map per line, with the journal's indexes.
//!
//! Faults, notes and leader changes are `:info` operations of the process `:nemesis`. Clients of all workloads share
//! one range of process numbers, so each operation also has a `:workload`. `:time` is in nanoseconds.

use std::{
    collections::HashMap,
    fmt::{self, Write as _},
    io::{self, Write},
};

use serde_json::Value;

use crate::chaos::journal::{Entry, Event, Outcome};

pub(super) struct EdnWriter<W> {
    output: W,
    /// The process of each client, by workload and number, that is between two operations. An unknown outcome does not
    /// return the process here: in Jepsen's model it stays busy for ever.
    idle: HashMap<(String, u32), u64>,
    next_process: u64,
    in_flight: HashMap<u64, Invocation>,
}

struct Invocation {
    client: (String, u32),
    process: u64,
    operation: String,
    value: Value,
}

impl<W: Write> EdnWriter<W> {
    pub(super) fn new(output: W) -> Self {
        Self { output, idle: HashMap::new(), next_process: 0, in_flight: HashMap::new() }
    }

    pub(super) fn write(&mut self, entry: &Entry) -> io::Result<()> {
        let nemesis =
            |f: &str, value: Value| format!(":type :info, :process :nemesis, :f :{f}, :value {}", Edn(&value));
        let fields = match &entry.event {
            Event::Invoke { workload, client, operation, value } => {
                let client = (workload.clone(), *client);
                let process = self.idle.remove(&client).unwrap_or_else(|| {
                    self.next_process += 1;
                    self.next_process - 1
                });
                let invocation = Invocation { client, process, operation: operation.clone(), value: value.clone() };
                let fields = invocation.fields("invoke", value);
                self.in_flight.insert(entry.index, invocation);
                fields
            }
            Event::Complete { invoke, outcome, value } => {
                let malformed = || io::Error::other(format!("journal entry {} completes no operation", entry.index));
                let invocation = self.in_flight.remove(invoke).ok_or_else(malformed)?;
                let failed = |kind| format!("{}, :error {}", invocation.fields(kind, &invocation.value), Edn(value));
                let fields = match outcome {
                    Outcome::Ok => invocation.fields("ok", value),
                    Outcome::Fail => failed("fail"),
                    Outcome::Unknown => failed("info"),
                };
                if *outcome != Outcome::Unknown {
                    self.idle.insert(invocation.client, invocation.process);
                }
                fields
            }
            Event::FaultBegin { nemesis: name } => nemesis("start", name.as_str().into()),
            Event::FaultEnd => nemesis("stop", Value::Null),
            Event::Healthy => nemesis("healthy", Value::Null),
            Event::Leader { name } => nemesis("leader", name.as_deref().into()),
            Event::Note { text } => nemesis("note", text.as_str().into()),
        };
        writeln!(self.output, "{{:index {}, :time {}, {fields}}}", entry.index, entry.at_us.saturating_mul(1_000))
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

impl Invocation {
    fn fields(&self, kind: &str, value: &Value) -> String {
        let process = self.process;
        let f = Keyword(&self.operation);
        let workload = Keyword(&self.client.0);
        format!(":type :{kind}, :process {process}, :f {f}, :value {}, :workload {workload}", Edn(value))
    }
}

/// Displays a JSON value as EDN.
struct Edn<'a>(&'a Value);

impl fmt::Display for Edn<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Value::Null => f.write_str("nil"),
            Value::Bool(value) => write!(f, "{value}"),
            // EDN's plain integers are signed and have 64 bits.
            Value::Number(number) if number.is_u64() && !number.is_i64() => write!(f, "{number}N"),
            Value::Number(number) => write!(f, "{number}"),
            Value::String(text) => write_string(f, text),
            Value::Array(items) => {
                f.write_char('[')?;
                for (index, item) in items.iter().enumerate() {
                    write!(f, "{}{}", if index == 0 { "" } else { " " }, Edn(item))?;
                }
                f.write_char(']')
            }
            Value::Object(fields) => {
                f.write_char('{')?;
                for (index, (key, value)) in fields.iter().enumerate() {
                    write!(f, "{}{} {}", if index == 0 { "" } else { ", " }, Keyword(key), Edn(value))?;
                }
                f.write_char('}')
            }
        }
    }
}

/// Displays a name as a keyword, or as a string if it would not be a valid keyword.
struct Keyword<'a>(&'a str);

impl fmt::Display for Keyword<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let valid = self.0.starts_with(|c: char| c.is_ascii_alphabetic())
            && self.0.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_');
        if valid { write!(f, ":{}", self.0) } else { write_string(f, self.0) }
    }
}

fn write_string(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    f.write_char('"')?;
    for c in text.chars() {
        match c {
            '"' | '\\' => write!(f, "\\{c}")?,
            '\n' => f.write_str("\\n")?,
            c if c.is_control() => write!(f, "\\u{:04x}", u32::from(c))?,
            c => f.write_char(c)?,
        }
    }
    f.write_char('"')
}
