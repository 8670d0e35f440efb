//! A daemon's configuration as written: the file, then variables, then flags, each overriding the one before.
//!
//! This module does not know the components' keys: overrides are merged into the file's table, which the component's
//! own type then parses, so an unknown key is rejected by name wherever it came from. Only the keys common to all
//! daemons, such as `pid_file`, and the MDM list from `--mdm` or `PFLEX_MDM` are handled here.

use std::{
    collections::BTreeMap,
    env, fmt,
    path::{Path, PathBuf},
};

use pflex_common::{
    host_addresses::{HostAddresses, NETWORKS},
    input::config_value,
    net::{Endpoint, tls_context::DataPlaneMode},
};
pub(super) use pflex_credentials::TLS_CERTIFICATES;
use pflex_credentials::{DATA_PLANE, TLS_MODE, TRUST_LOOPBACK, TlsKeys, TlsSettings};
use serde::de::DeserializeOwned;
use toml::{Table, Value};

use super::{
    Certificates, DaemonArgs,
    config_check::{KeyLines, Problem, deserialize_table},
    config_keys, legacy_keys,
};
use crate::{
    base::{
        error::{Exit, Failure},
        text_file,
    },
    connection::contexts::parse_members,
};

/// The configuration key that holds the path of a daemon's pid file.
pub(crate) const PID_FILE: &str = "pid_file";
/// Configuration keys common to all daemons, which the launcher handles instead of each daemon's own crate.
pub(super) const COMMON_KEYS: [&str; 6] = [PID_FILE, NETWORKS, TLS_CERTIFICATES, TLS_MODE, DATA_PLANE, TRUST_LOOPBACK];

/// A daemon's configuration file with the overrides from flags and environment variables applied.
pub(crate) struct Settings {
    pub(super) kind: &'static str,
    pub(super) pid_file: Option<PathBuf>,
    /// The daemon's TLS settings; `None` means that it uses plain text.
    pub(super) tls: Option<TlsSettings>,
    pub(super) data_plane: DataPlaneMode,
    pub(crate) networks: HostAddresses,
    /// Environment variables with this daemon's prefix that match no setting.
    pub(super) ignored: Vec<String>,
    /// The daemon exits after reading its configuration instead of running (`--no-start`).
    pub(super) no_start: bool,
    pub(super) table: Table,
    pub(super) source: KeyLines,
    path: PathBuf,
}

impl Settings {
    /// Reads the file of a component whose configuration is a `T`, and applies the overrides. `mdm` is the value of
    /// `--mdm`, for daemons that take it.
    pub(super) fn load<T: DeserializeOwned>(
        kind: &'static str,
        args: &DaemonArgs,
        mdm: Option<String>,
    ) -> Result<Self, Failure> {
        let Some(path) = &args.config else {
            return Err(Failure::new(Exit::Usage, format!("pflex {kind} needs a subcommand or --config FILE"))
                .remedy(format!("see `pflex {kind} --help`")));
        };
        let mut settings = Self::read_text(kind, path)?;
        settings.no_start = args.no_start;
        // Environment variables that are not UTF-8 cannot be pflex settings, so skip them.
        let variables =
            env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        settings.apply_overrides(variables, config_keys::field_names::<T>(), &args.set)?;
        if kind != "mdm" {
            let variable = env::var("PFLEX_MDM").ok().filter(|list| !list.is_empty());
            if let Some(list) = mdm.or(variable) {
                let members = parse_members(&list, "the list of MDMs")?;
                let members = members.iter().map(|member| Value::String(member.to_string())).collect();
                settings.table.insert("mdm".to_owned(), Value::Array(members));
            }
        }
        settings.take_common_keys().map_err(|problem| failure(kind, path, &problem))
    }

    /// Reads a daemon's configuration file, without overrides from flags or variables.
    pub(crate) fn read(kind: &'static str, path: &Path) -> Result<Self, Failure> {
        Self::read_text(kind, path)?.take_common_keys().map_err(|problem| failure(kind, path, &problem))
    }

    fn read_text(kind: &'static str, path: &Path) -> Result<Self, Failure> {
        Self::from_text(kind, path, &text_file::read("configuration", path)?)
            .map_err(|problem| failure(kind, path, &problem))
    }

    pub(super) fn from_text(kind: &'static str, path: &Path, text: &str) -> Result<Self, Problem> {
        let mut settings = Self {
            kind,
            pid_file: None,
            tls: None,
            data_plane: DataPlaneMode::Auto,
            networks: HostAddresses::default(),
            ignored: Vec::new(),
            no_start: false,
            table: Table::new(),
            source: KeyLines::default(),
            path: path.to_owned(),
        };
        let table: Table = text.parse().map_err(|error| Problem::syntax(text, &error))?;
        let written = table.into_iter().map(|(key, value)| (format!("`{key}`"), key, value));
        let source = KeyLines::parse(text);
        settings.overlay(written).map_err(|why| Problem::from_validation(&source, why))?;
        Ok(Self { source, ..settings })
    }

    /// Deserializes the daemon's settings into its own configuration type.
    pub(crate) fn parse<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        deserialize_table(&self.table, &self.source).map_err(|problems| failure(self.kind, &self.path, &problems[0]))
    }

    /// Builds the error for an invalid daemon setting, with its line in the configuration file if known.
    pub(super) fn invalid(&self, why: impl fmt::Display) -> Failure {
        failure(self.kind, &self.path, &self.problem(why))
    }

    fn problem(&self, why: impl fmt::Display) -> Problem {
        Problem::from_validation(&self.source, why)
    }

    /// Parses the configuration keys that all daemons share, and removes them from the TOML table.
    pub(super) fn take_common_keys(mut self) -> Result<Self, Problem> {
        self.pid_file = self.take_text(PID_FILE)?.map(PathBuf::from);
        self.networks = self.take_networks().map_err(|why| self.problem(format!("`{NETWORKS}`: {why}")))?;
        let certificates = self.take_text(TLS_CERTIFICATES)?;
        let mode = self.take_text(TLS_MODE)?;
        let data_plane = self.take_text(DATA_PLANE)?;
        let trust_loopback = self.take_flag(TRUST_LOOPBACK)?;
        let keys = TlsKeys { certificates, mode, data_plane, trust_loopback };
        (self.tls, self.data_plane) = keys.resolve(self.data_dir().as_deref()).map_err(|why| self.problem(why))?;
        Ok(self)
    }

    pub(crate) fn name(&self) -> Option<String> {
        self.table.get("name").and_then(Value::as_str).map(ToOwned::to_owned)
    }

    /// Whether this is the configuration of an MDM that was added to an existing cluster.
    pub(crate) fn has_joined(&self) -> bool {
        self.table.contains_key("join")
    }

    pub(crate) fn data_dir(&self) -> Option<PathBuf> {
        self.table.get("data_dir").and_then(Value::as_str).map(PathBuf::from)
    }

    pub(crate) fn tls_dir(&self) -> Option<&Path> {
        self.tls.as_ref().map(|tls| tls.dir.as_path())
    }

    /// The device paths listed in a storage server's configuration.
    pub(crate) fn devices(&self) -> Vec<PathBuf> {
        let devices = self.table.get("device").and_then(Value::as_array).into_iter().flatten();
        devices.map_while(|device| device.get("path")?.as_str().map(PathBuf::from)).collect()
    }

    /// Returns the key and bind address of a port such as `api` or `management`; `None` if it has its default.
    pub(crate) fn listener(&self, port: &str) -> Option<(String, Endpoint)> {
        let key = format!("listen_{port}");
        let Some(value) = self.table.get(&key) else { return self.advertised(port) };
        Some((key, value.as_str()?.parse().ok()?))
    }

    /// Returns the host at which the daemon tells others to reach it.
    pub(crate) fn advertised_host(&self) -> Option<String> {
        self.advertised("api").or_else(|| self.advertised("management")).map(|(_, at)| at.host().to_owned())
    }

    /// Like [`Self::listener`], for the address that others are told.
    pub(crate) fn advertised(&self, port: &str) -> Option<(String, Endpoint)> {
        let top = |key: String| self.table.get(&key).map(|value| (key, value));
        let joined = || Some((format!("join.{port}"), self.table.get("join")?.get(port)?));
        let listed = || {
            let mut members = self.table.get("members")?.as_array()?.iter().enumerate();
            let (index, own) = members.find(|(_, member)| member.get("id") == self.table.get("id"))?;
            Some((format!("members[{index}].{port}"), own.get(port)?))
        };
        let (key, value) = top(port.into()).or_else(joined).or_else(listed)?;
        Some((key, value.as_str()?.parse().ok()?))
    }

    /// Returns the MDM API addresses listed in the configuration.
    pub(crate) fn mdms(&self) -> Vec<Endpoint> {
        let join = self.table.get("join").and_then(|join| join.get("mdm"));
        let listed = self.table.get("mdm").or(join).and_then(Value::as_array);
        let members = self.table.get("members").and_then(Value::as_array);
        let members = members.into_iter().flatten().filter_map(|member| member.get("api"));
        // A joined MDM outlives the members through which it joined.
        let own = self.table.get("join").and_then(|join| join.get("api"));
        let all = listed.into_iter().flatten().chain(members).chain(own);
        all.filter_map(|address| address.as_str()?.parse().ok()).collect()
    }

    fn take_networks(&mut self) -> Result<HostAddresses, String> {
        let Some(value) = self.table.remove(NETWORKS) else { return Ok(HostAddresses::default()) };
        let texts: Vec<String> = value.try_into().map_err(|_| r#"write a list, like ["10.0.0.1", "10.1.0.1"]"#)?;
        let networks = HostAddresses::parse(&texts)?;
        // Nothing looks for the other daemons on another network.
        let port = self.advertised("api").filter(|_| self.kind == "mdm").or_else(|| self.advertised("data"));
        match port.zip(networks.as_slice().first()) {
            Some(((key, at), first)) if at.host() != first.host => {
                Err(format!("the first must be the host of {key}, {at}"))
            }
            Some(_) | None => Ok(networks),
        }
    }

    fn take_text(&mut self, key: &str) -> Result<Option<String>, Problem> {
        match self.table.remove(key) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(_) => Err(self.problem(format!("`{key}` must be a string; write it in quotes"))),
        }
    }

    fn take_flag(&mut self, key: &str) -> Result<Option<bool>, Problem> {
        match self.table.remove(key) {
            None => Ok(None),
            Some(Value::Boolean(flag)) => Ok(Some(flag)),
            Some(_) => Err(self.problem(format!("`{key}` must be true or false, without quotes"))),
        }
    }

    fn apply_overrides(
        &mut self,
        variables: impl Iterator<Item = (String, String)>,
        keys: &[&str],
        flags: &[String],
    ) -> Result<(), Failure> {
        let prefix = format!("PFLEX_{}_", self.kind.to_uppercase());
        let mut ours = Vec::new();
        for (name, value) in variables {
            let Some(key) = name.strip_prefix(&prefix).map(str::to_lowercase) else { continue };
            // Not every variable with the prefix is a setting: Kubernetes sets PFLEX_SDC_PORT=tcp://... for a service
            // named `pflex-sdc`.
            let present = legacy_keys::canonical_key(self.kind, &key);
            if COMMON_KEYS.contains(&present) || keys.contains(&present) {
                ours.push((name, key, parse_value(&value)));
            } else {
                self.ignored.push(name);
            }
        }
        self.overlay(ours.into_iter()).map_err(|why| self.invalid(why))?;
        let mut given = Vec::new();
        for flag in flags {
            let Some((key, value)) = flag.split_once('=') else {
                return Err(
                    Failure::new(Exit::Usage, format!("--set {flag} has no `=`")).remedy("write --set KEY=VALUE")
                );
            };
            let key = key.trim();
            given.push((format!("--set {key}"), key.to_owned(), parse_value(value)));
        }
        self.overlay(given.into_iter()).map_err(|why| self.invalid(why))
    }

    /// Applies the settings of one source (file, variables or flags) over the earlier ones. Each item is the name as
    /// written, the key and the value.
    fn overlay(&mut self, source: impl Iterator<Item = (String, String, Value)>) -> Result<(), String> {
        let mut spelled: BTreeMap<String, String> = BTreeMap::new();
        let home = env::var("HOME").ok().filter(|home| home.starts_with('/'));
        for (written, key, value) in source {
            let key = legacy_keys::canonical_key(self.kind, &key).to_owned();
            if let Some(other) = spelled.insert(key.clone(), written.clone()).filter(|other| *other != written) {
                return Err(format!("{other} and {written} are two spellings of one key; keep only `{key}`"));
            }
            let mut value = expand_home(value, home.as_deref());
            convert_units(&key, &mut value);
            self.source.remove_key(&key);
            self.table.insert(key, value);
        }
        Ok(())
    }
}

/// Sets the TLS certificate directory in a daemon's TOML configuration.
pub(crate) fn set_certificate_dir(configuration: &mut Table, certificates: &Certificates) {
    configuration.insert(TLS_CERTIFICATES.to_owned(), Value::String(certificates.dir().display().to_string()));
}

fn failure(kind: &str, path: &Path, problem: &Problem) -> Failure {
    let location = problem.line.map_or_else(|| format!("of {kind}"), |line| format!("line {line}"));
    Failure::new(Exit::Usage, format!("configuration {} {location}: {problem}", path.display()))
}

/// Converts a size or duration with units, as on the command line, for keys that end in a unit such as `_bytes` or
/// `_s`.
fn convert_units(key: &str, value: &mut Value) {
    if let Some(number) = value.as_str().and_then(|text| config_value(key, text)) {
        *value = Value::Integer(number);
    } else if let Value::Table(table) = value {
        table.iter_mut().for_each(|(key, value)| convert_units(key, value));
    } else if let Value::Array(values) = value {
        values.iter_mut().for_each(|value| convert_units(key, value));
    }
}

/// Expands a leading `~` to the home directory, as a shell does. Only paths can begin with it.
fn expand_home(value: Value, home: Option<&str>) -> Value {
    let Some(home) = home else { return value };
    match value {
        Value::String(text) => Value::String(match text.strip_prefix('~') {
            Some(rest) if rest.is_empty() || rest.starts_with('/') => format!("{}{rest}", home.trim_end_matches('/')),
            Some(_) | None => text,
        }),
        Value::Array(values) => Value::Array(values.into_iter().map(|value| expand_home(value, Some(home))).collect()),
        Value::Table(table) => {
            Value::Table(table.into_iter().map(|(key, value)| (key, expand_home(value, Some(home)))).collect())
        }
        other @ (Value::Integer(_) | Value::Float(_) | Value::Boolean(_) | Value::Datetime(_)) => other,
    }
}

/// Parses an override as a TOML number, boolean, array or table; anything else is a string and needs no quotes.
fn parse_value(text: &str) -> Value {
    let parsed = format!("value = {text}").parse::<Table>().ok().and_then(|mut table| table.remove("value"));
    match parsed {
        Some(
            value @ (Value::Integer(_) | Value::Boolean(_) | Value::Array(_) | Value::Table(_) | Value::String(_)),
        ) => value,
        Some(Value::Float(_) | Value::Datetime(_)) | None => Value::String(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SDC: &[&str] = &["name", "io_deadline_s", "nbd"];
    const MDM: &[&str] = &["data_dir", "listen_api"];

    fn settings(text: &str) -> Settings {
        Settings::from_text("sdc", Path::new("f.toml"), text).unwrap()
    }

    fn variables(pairs: &[(&str, &str)]) -> impl Iterator<Item = (String, String)> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect::<Vec<_>>().into_iter()
    }

    #[test]
    fn flags_beat_variables_and_variables_beat_the_file() {
        let mut settings = settings("name = \"file\"\nio_deadline_s = 1\nnbd = \"a:1\"\n");
        let environment = [("PFLEX_SDC_NAME", "env"), ("PFLEX_SDC_IO_DEADLINE_S", "2"), ("PFLEX_SDS_NAME", "other")];
        settings.apply_overrides(variables(&environment), SDC, &["name=flag".to_owned()]).unwrap();
        assert_eq!(settings.table["name"], Value::String("flag".into()));
        assert_eq!(settings.table["io_deadline_s"], Value::Integer(2));
        assert_eq!(settings.table["nbd"], Value::String("a:1".into()));
    }

    #[test]
    fn each_source_accepts_the_legacy_key_but_not_both_spellings() {
        let mdm = |text: &str| Settings::from_text("mdm", Path::new("f.toml"), text);
        let mut settings = mdm("dir = \"file\"\nlisten-api = \"a:1\"\n").unwrap();
        settings.apply_overrides(variables(&[("PFLEX_MDM_DIR", "old")]), MDM, &[]).unwrap();
        assert_eq!(settings.table["data_dir"], Value::String("old".into()));
        settings.apply_overrides(variables(&[("PFLEX_MDM_DATA_DIR", "new")]), MDM, &["listen-api=b:1".into()]).unwrap();
        assert_eq!(settings.table["data_dir"], Value::String("new".into()));
        assert_eq!(settings.table["listen_api"], Value::String("b:1".into()));
        assert_eq!(settings.table.len(), 2);

        let in_file = failure("mdm", Path::new("f.toml"), &mdm("data_dir = \"x\"\ndir = \"y\"\n").err().unwrap());
        let flags = ["listen_api=a:1".to_owned(), "listen-api=a:1".to_owned()];
        let in_flags = settings.apply_overrides(variables(&[]), MDM, &flags).unwrap_err();
        let both = [("PFLEX_MDM_DIR", "x"), ("PFLEX_MDM_DATA_DIR", "y")];
        let in_variables = settings.apply_overrides(variables(&both), MDM, &[]).unwrap_err();
        for (refused, parts) in [
            (in_file, ["`dir`", "`data_dir`"]),
            (in_flags, ["--set listen-api", "--set listen_api"]),
            (in_variables, ["PFLEX_MDM_DIR", "PFLEX_MDM_DATA_DIR"]),
        ] {
            assert_eq!(refused.exit(), Exit::Usage);
            assert!(parts.iter().all(|part| refused.to_string().contains(part)), "{refused}");
        }
    }

    /// Uses every key that an older build's MDM configuration could have; the daemon must accept them all.
    #[test]
    fn an_mdms_file_of_an_earlier_build_is_read_whole() {
        let text = r#"
            cluster = "00000000-0000-4000-8000-000000000009"
            id = 1
            dir = "/var/lib/pflex/mdm1"
            pid-file = "/run/pflex/mdm.pid"
            listen-api = "0.0.0.0:8001"
            listen-raft = "0.0.0.0:8002"
            [limits]
            connections = 7
            [[members]]
            id = 1
            api = "10.0.0.1:8001"
            raft = "10.0.0.1:8002"
            store = "00000000-0000-4000-8000-000000000001"
        "#;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mdm.toml");
        std::fs::write(&path, text).unwrap();
        let settings = Settings::read("mdm", &path).unwrap();
        assert_eq!(settings.pid_file.as_deref(), Some(Path::new("/run/pflex/mdm.pid")));
        let file: pflex_mdm::daemon::MdmConfigFile = settings.parse().unwrap();
        assert_eq!((file.data_dir.as_path(), file.limits.connections), (Path::new("/var/lib/pflex/mdm1"), 7));
        pflex_mdm::daemon::MdmConfig::try_from(file.clone()).unwrap();
        assert_eq!((file.listen_api.unwrap().port(), file.listen_raft.unwrap().port()), (8001, 8002));
    }

    #[test]
    fn values_need_quotes_only_where_toml_would_take_them_for_something_else() {
        assert_eq!(parse_value("127.0.0.1:8001"), Value::String("127.0.0.1:8001".into()));
        assert_eq!(parse_value("/a b/c"), Value::String("/a b/c".into()));
        assert_eq!(parse_value("\"7\""), Value::String("7".into()));
        assert_eq!(parse_value("{ a = 7 }")["a"], Value::Integer(7));
        assert_eq!(parse_value("7"), Value::Integer(7));
        assert_eq!(parse_value("[\"a:1\"]"), Value::Array(vec![Value::String("a:1".into())]));
        assert_eq!(parse_value("2026-01-01"), Value::String("2026-01-01".into()));
    }

    #[test]
    fn variables_that_are_no_settings_are_ignored_and_named() {
        let mut settings = settings("name = \"file\"\n");
        let given = [
            ("PFLEX_SDC_PORT", "tcp://10.0.0.1:8005"),
            ("PFLEX_SDC_SERVICE_HOST", "10.0.0.1"),
            ("PFLEX_SDC_IO_DEADLINE_S", "7"),
            ("PFLEX_SDC_PID_FILE", "/run/x"),
        ];
        settings
            .apply_overrides(variables(&given), config_keys::field_names::<pflex_sdc::daemon::ConfigFile>(), &[])
            .unwrap();
        assert_eq!(settings.ignored, ["PFLEX_SDC_PORT", "PFLEX_SDC_SERVICE_HOST"]);
        assert_eq!((settings.table.len(), &settings.table["io_deadline_s"]), (3, &Value::Integer(7)));
    }

    #[test]
    fn a_tilde_expands_to_the_home_directory() {
        let home = |text: &str| expand_home(parse_value(text), Some("/home/me/"));
        assert_eq!(home("~/pflex/sdc9"), Value::String("/home/me/pflex/sdc9".into()));
        assert_eq!(home("~"), Value::String("/home/me".into()));
        assert_eq!(home("~other/x"), Value::String("~other/x".into()));
        assert_eq!(home("/a/~/b"), Value::String("/a/~/b".into()));
        let device = "[[device]]\npath = \"~/disk\"\n".parse::<Table>().unwrap();
        let device = expand_home(Value::Table(device), Some("/h"));
        assert_eq!(device["device"][0]["path"].as_str(), Some("/h/disk"));
    }

    #[test]
    fn a_value_of_the_wrong_type_is_named_by_its_key() {
        let settings = settings("mdm = [\"a:1\"]\ndata_dir = \"/x\"\nio_deadline_s = \"60\"\n");
        let failure = settings.parse::<pflex_sdc::daemon::ConfigFile>().unwrap_err().to_string();
        assert!(failure.contains("`io_deadline_s`") && failure.contains("\"60\""), "{failure}");
    }

    #[test]
    fn times_may_have_units_in_files_variables_and_flags() {
        let mut settings = settings("mdm = [\"a:1\"]\ndata_dir = \"/x\"\nfull_wait_s = \"1m30s\"\n");
        let environment = variables(&[("PFLEX_SDC_IO_DEADLINE_S", "1.5h")]);
        settings.apply_overrides(environment, SDC, &["busy_poll_us=1ms".to_owned()]).unwrap();
        let file: pflex_sdc::daemon::ConfigFile = settings.parse().unwrap();
        assert_eq!((file.full_wait_s, file.io_deadline_s, file.busy_poll_us), (90, 5_400, 1_000));
    }

    #[test]
    fn wrong_keys_are_named() {
        let settings = settings("mdm = [\"a:1\"]\ndata_dir = \"/x\"\nnbdd = \"h:1\"\n");
        let failure = settings.parse::<pflex_sdc::daemon::ConfigFile>().unwrap_err();
        assert_eq!(failure.exit(), Exit::Usage);
        assert!(failure.to_string().contains("nbdd"), "{failure}");
    }

    #[test]
    fn a_syntax_error_names_the_line() {
        let path = Path::new("f.toml");
        let failure = failure("sdc", path, &Settings::from_text("sdc", path, "a = 1\nb = = 2\n").err().unwrap());
        assert!(failure.to_string().starts_with("configuration f.toml line 2:"), "{failure}");
    }

    #[test]
    fn data_encryption_requires_certificates() {
        let taken = |text: &str| settings(text).take_common_keys().map(|settings| settings.data_plane);
        for (name, plane) in [("tls", DataPlaneMode::Tls), ("integrity", DataPlaneMode::Integrity)] {
            let text = format!("data_plane = \"{name}\"");
            assert!(taken(&text).is_err_and(|failure| failure.to_string().contains(TLS_CERTIFICATES)));
            assert_eq!(taken(&format!("{text}\ntls_certificates = \"/x\"")).ok(), Some(plane));
        }
        assert_eq!(taken("").ok(), Some(DataPlaneMode::Auto));
        assert!(taken("data_plane = \"half\"").is_err_and(|failure| failure.to_string().contains("integrity, plain")));
    }

    #[test]
    fn loopback_trust_can_be_turned_off_only_with_certificates() {
        let taken = |text: &str| {
            let settings = settings(text).take_common_keys().map_err(|problem| problem.to_string());
            settings.map(|settings| settings.tls.map(|tls| tls.trust_loopback))
        };
        assert_eq!(taken("tls_certificates = '/x'"), Ok(Some(true)));
        assert_eq!(taken("tls_certificates = '/x'\ntrust_loopback = false"), Ok(Some(false)));
        assert!(taken("trust_loopback = false").unwrap_err().contains(TLS_CERTIFICATES));
        assert!(taken("trust_loopback = 'no'").unwrap_err().contains("true or false"));
    }
}
