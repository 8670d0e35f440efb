//! Selects the cluster that a command addresses. In order of precedence: `--mdm`, `--context`, `PFLEX_MDM`,
//! `PFLEX_CONTEXT`, the current context of the context file.
//!
//! ```toml
//! current = "local"
//!
//! [contexts.local]
//! mdm = ["127.0.0.1:8001", "127.0.0.1:8011", "127.0.0.1:8021"]
//! ```
//! The file is `$XDG_CONFIG_HOME/pflex/config.toml`, by default under `~/.config`. `pflex up` has a context in it for
//! each cluster on this host: `local` for the one in the default directory, and the path of its directory for any
//! other.
//!
//! A context has a `console` key (`console = "https://pflex.example"`) only if the user adds it: the console of `up` is
//! found without it, and older builds that do not know the key can still read the file.

use std::{
    collections::BTreeMap,
    env,
    fs::File,
    path::{Path, PathBuf},
};

use pflex_common::{durable_file, net::Endpoint};
use serde::{Deserialize, Serialize};

use crate::base::error::{Exit, Failure};

/// The name of the CLI context (saved cluster connection) for the default directory of `pflex up`.
pub(crate) const LOCAL: &str = "local";

const ADVICE: &str = "give --mdm HOST:PORT,..., set PFLEX_MDM, or start a local cluster with `pflex up`";

/// The file in which the command line saves its contexts: named clusters and their MDM addresses.
#[derive(Serialize, Deserialize, Clone, Default, Debug, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub(crate) struct ContextFile {
    #[serde(skip_serializing_if = "Option::is_none")]
    current: Option<String>,
    #[serde(default)]
    contexts: BTreeMap<String, Context>,
}

/// A named cluster in the context file: its MDM addresses and how to connect.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub(crate) struct Context {
    pub(crate) mdm: Vec<Endpoint>,
    /// A directory with the cluster's CA certificate. If set, connections to other hosts require TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) tls: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) console: Option<String>,
}

/// The values of `--mdm` and `--context`, which select the cluster that a command contacts.
#[derive(Default, Debug)]
pub(crate) struct ClusterFlags {
    pub(crate) mdm: Option<String>,
    pub(crate) context: Option<String>,
}

/// Resolves the MDM addresses. `variable` reads the environment; `load` reads the context file, only if needed.
pub(crate) fn resolve(
    flags: &ClusterFlags,
    variable: impl Fn(&str) -> Option<String>,
    load: impl FnOnce() -> Result<ContextFile, Failure>,
) -> Result<Vec<Endpoint>, Failure> {
    let variable = |name| variable(name).filter(|value| !value.is_empty());
    if let Some(list) = &flags.mdm {
        return parse_members(list, "--mdm");
    }
    if let Some(name) = &flags.context {
        return load()?.members(name);
    }
    if let Some(list) = variable("PFLEX_MDM") {
        return parse_members(&list, "PFLEX_MDM");
    }
    if let Some(name) = variable("PFLEX_CONTEXT") {
        return load()?.members(&name);
    }
    let file = load()?;
    match &file.current {
        Some(name) => file.members(name),
        None => Err(Failure::new(Exit::Usage, "no cluster is selected").remedy(file.advice())),
    }
}

/// Returns the CA certificate directory of the selected context or, if MDMs are given explicitly, of any context that
/// lists one of them.
pub(crate) fn ca_dir(
    flags: &ClusterFlags,
    variable: impl Fn(&str) -> Option<String>,
    load: impl FnOnce() -> Result<ContextFile, Failure>,
) -> Option<PathBuf> {
    let variable = |name| variable(name).filter(|value| !value.is_empty());
    let file = load().ok()?;
    if let Some(list) = flags.mdm.clone().or_else(|| variable("PFLEX_MDM").filter(|_| flags.context.is_none())) {
        return file.tls_of(&parse_members(&list, "").ok()?);
    }
    let name = flags.context.clone().or_else(|| variable("PFLEX_CONTEXT")).or_else(|| file.current.clone())?;
    file.contexts.get(&name)?.tls.clone()
}

/// Returns advice for an unreachable cluster that the context file selected: how to start the local one, and which other
/// clusters the file has.
pub(crate) fn current_context_hint(
    flags: &ClusterFlags,
    variable: impl Fn(&str) -> Option<String>,
    load: impl FnOnce() -> Result<ContextFile, Failure>,
) -> Option<String> {
    let is_set = |name| variable(name).is_some_and(|value| !value.is_empty());
    if flags.mdm.is_some() || flags.context.is_some() || is_set("PFLEX_MDM") || is_set("PFLEX_CONTEXT") {
        return None;
    }
    let file = load().ok()?;
    let current = file.current.as_deref()?;
    let others = file.names(|name, mdm| name != current && Some(mdm) != file.mdm(current));
    let others = (!others.is_empty())
        .then(|| format!("the current context is {current}; others for --context: {}", others.join(", ")));
    let start = (current == LOCAL).then(|| "`pflex up` starts the local cluster again".to_owned());
    start.into_iter().chain(others).reduce(|start, others| format!("{start}; {others}"))
}

/// Parses MDM addresses, `HOST:PORT,HOST:PORT,...`; `source` says in errors where the list came from.
pub(crate) fn parse_members(list: &str, source: &str) -> Result<Vec<Endpoint>, Failure> {
    let parts = list.split(',').map(str::trim).filter(|part| !part.is_empty());
    let members: Result<Vec<Endpoint>, _> = parts.map(str::parse).collect();
    match members {
        Ok(members) if !members.is_empty() => Ok(members),
        Ok(_) => {
            Err(Failure::new(Exit::Usage, format!("{source} names no MDM address"))
                .remedy("write HOST:PORT,HOST:PORT,..."))
        }
        Err(error) => {
            Err(Failure::new(Exit::Usage, format!("{source}: {error}")).remedy("write HOST:PORT,HOST:PORT,..."))
        }
    }
}

/// Returns the path of the user's file of contexts (named clusters and their MDM addresses).
pub(crate) fn path() -> Result<PathBuf, Failure> {
    xdg_dir("XDG_CONFIG_HOME", ".config").map(|dir| dir.join("pflex/config.toml"))
}

/// Returns an XDG base directory. A relative value is ignored, as the specification requires.
pub(crate) fn xdg_dir(variable: &str, below_home: &str) -> Result<PathBuf, Failure> {
    let absolute = |value: std::ffi::OsString| Some(PathBuf::from(value)).filter(|path| path.is_absolute());
    env::var_os(variable)
        .and_then(absolute)
        .or_else(|| env::var_os("HOME").and_then(absolute).map(|home| home.join(below_home)))
        .ok_or_else(|| {
            Failure::new(Exit::Usage, format!("neither {variable} nor HOME is set")).remedy("set one of them")
        })
}

impl ContextFile {
    /// Reads the user's file of contexts (named clusters); an absent file counts as empty.
    pub(crate) fn load(path: &Path) -> Result<Self, Failure> {
        let bytes = durable_file::read_if_exists(path)
            .map_err(|error| Failure::new(Exit::Failed, format!("{error}: {}", error.io())).cause(error))?
            .unwrap_or_default();
        let damaged = |why: String| {
            Failure::new(Exit::Usage, format!("context file {}: {why}", path.display()))
                .remedy("fix or remove the context file, or give --mdm")
        };
        let text = crate::base::text_file::decode(&bytes).map_err(damaged)?;
        toml::from_str(&text).map_err(|error| damaged(error.message().to_owned()))
    }

    /// Edits the context file under a lock, because several `pflex up` commands on this host may write to it.
    pub(crate) fn update<T>(path: &Path, edit: impl FnOnce(&mut Self) -> T) -> Result<T, Failure> {
        let parent = path.parent().unwrap_or(Path::new("."));
        durable_file::create_dir(parent).map_err(|error| Failure::io(&error, error.io().kind().into()).cause(error))?;
        // If the file system has no locks, edit the user's file of contexts (named clusters) without one.
        let lock = File::open(parent).and_then(|dir| dir.lock().map(|()| dir));
        let mut file = Self::load(path)?;
        let before = file.clone();
        let result = edit(&mut file);
        if file != before {
            file.save(path)?;
        }
        drop(lock);
        Ok(result)
    }

    /// Atomically replaces the user's file of contexts (named clusters).
    fn save(&self, path: &Path) -> Result<(), Failure> {
        let text = toml::to_string(self).expect("the context file serializes to TOML");
        durable_file::replace(path, text.as_bytes())
            .map_err(|error| Failure::io(&error, error.io().kind().into()).cause(error))
    }

    /// Saves a cluster's MDM addresses as the context `name`, replacing the addresses that it had.
    pub(crate) fn insert(&mut self, name: &str, mdm: Vec<Endpoint>) {
        let (tls, console) = self.contexts.remove(name).map_or((None, None), |context| (context.tls, context.console));
        self.contexts.insert(name.to_owned(), Context { mdm, tls, console });
    }

    /// Adds or replaces a context for a cluster with its own CA, and makes it current; see [`ContextFile::set`].
    pub(crate) fn set_secured(&mut self, name: &str, mdm: Vec<Endpoint>, tls: PathBuf) -> Option<String> {
        let before = self.set(name, mdm);
        if let Some(context) = self.contexts.get_mut(name) {
            context.tls = Some(tls);
        }
        before
    }

    /// Records the URL of the console in an existing context.
    pub(crate) fn set_console(&mut self, name: &str, url: String) {
        if let Some(context) = self.contexts.get_mut(name) {
            context.console = Some(url);
        }
    }

    /// Sets or clears the CA directory of every context that lists one of these MDMs. When setting it, creates a
    /// context if none matches.
    pub(crate) fn set_ca_dir(&mut self, mdm: &[Endpoint], tls: Option<&Path>) {
        let mut is_known = false;
        for context in self.contexts.values_mut().filter(|context| context.mdm.iter().any(|one| mdm.contains(one))) {
            context.tls = tls.map(Path::to_owned);
            is_known = true;
        }
        if let (false, Some(tls), Some(first)) = (is_known, tls, mdm.first()) {
            let context = Context { mdm: mdm.to_vec(), tls: Some(tls.to_owned()), console: None };
            // The new context is named after the MDM's host, unless another cluster's context already has that name.
            let is_taken = self.contexts.contains_key(first.host());
            let name = if is_taken { first.to_string() } else { first.host().to_owned() };
            self.contexts.insert(name, context);
        }
    }

    fn tls_of(&self, mdm: &[Endpoint]) -> Option<PathBuf> {
        let mut known = self.contexts.values().filter(|context| context.mdm.iter().any(|one| mdm.contains(one)));
        known.find_map(|context| context.tls.clone())
    }

    /// Returns the web console address saved in the context file for the cluster with these MDMs.
    pub(crate) fn console_of(&self, mdm: &[Endpoint]) -> Option<&str> {
        let mut contexts = self.contexts.values().filter(|context| context.mdm.iter().any(|one| mdm.contains(one)));
        contexts.find_map(|context| context.console.as_deref())
    }

    /// Adds or replaces a context and makes it current. Returns the previous current context, if different.
    pub(crate) fn set(&mut self, name: &str, mdm: Vec<Endpoint>) -> Option<String> {
        self.insert(name, mdm);
        self.current.replace(name.to_owned()).filter(|before| before != name)
    }

    /// Makes an existing context current. Returns the previous current context, if different.
    pub(crate) fn select(&mut self, name: &str) -> Result<Option<String>, Failure> {
        self.members(name).map_err(|failure| failure.remedy("`pflex context list` shows the contexts"))?;
        Ok(self.current.replace(name.to_owned()).filter(|before| before != name))
    }

    pub(crate) fn current(&self) -> Option<&str> {
        self.current.as_deref()
    }

    /// Returns the contexts, sorted by name.
    pub(crate) fn contexts(&self) -> impl Iterator<Item = (&str, &Context)> {
        self.contexts.iter().map(|(name, context)| (name.as_str(), context))
    }

    /// Removes every context for which `keep` is false. If the current one is removed, none is current: commands must
    /// not silently switch to another cluster.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&str, &[Endpoint]) -> bool) {
        self.contexts.retain(|name, context| keep(name, &context.mdm));
        self.current = self.current.take().filter(|name| self.contexts.contains_key(name));
    }

    /// Returns the names of the contexts (saved clusters) whose name and MDM addresses match `wanted`.
    pub(crate) fn names(&self, wanted: impl Fn(&str, &[Endpoint]) -> bool) -> Vec<&str> {
        let wanted = self.contexts.iter().filter(|(name, context)| wanted(name, &context.mdm));
        wanted.map(|(name, _)| name.as_str()).collect()
    }

    fn mdm(&self, name: &str) -> Option<&[Endpoint]> {
        self.contexts.get(name).map(|context| context.mdm.as_slice())
    }

    fn members(&self, name: &str) -> Result<Vec<Endpoint>, Failure> {
        match self.mdm(name) {
            Some([]) => {
                Err(Failure::new(Exit::Usage, format!("context {name} names no MDM address in the context file"))
                    .remedy(ADVICE))
            }
            Some(mdm) => Ok(mdm.to_vec()),
            None => {
                Err(Failure::new(Exit::NotFound, format!("no context {name} in the context file"))
                    .remedy(self.advice()))
            }
        }
    }

    fn advice(&self) -> String {
        match self.names(|_, _| true).as_slice() {
            [] => ADVICE.to_owned(),
            names => format!("give --context (one of {}) or --mdm HOST:PORT,...", names.join(", ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(list: &str) -> Vec<Endpoint> {
        parse_members(list, "").unwrap()
    }

    fn file() -> ContextFile {
        let mut file = ContextFile::default();
        assert_eq!(file.set("prod", members("p:1")), None);
        assert_eq!(file.set(LOCAL, members("l:1,l:2")), Some("prod".into()));
        file
    }

    fn resolved(mdm: Option<&str>, context: Option<&str>, variables: &[(&str, &str)]) -> Result<String, Exit> {
        let flags = ClusterFlags { mdm: mdm.map(Into::into), context: context.map(Into::into) };
        let variable =
            |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
        resolve(&flags, variable, || Ok(file()))
            .map(|members| members.iter().map(ToString::to_string).collect::<Vec<_>>().join(","))
            .map_err(|failure| failure.exit())
    }

    #[test]
    fn flags_beat_variables_and_variables_beat_the_file() {
        let both = [("PFLEX_MDM", "e:1"), ("PFLEX_CONTEXT", "prod")];
        assert_eq!(resolved(Some("f:1, f:2"), Some("prod"), &both), Ok("f:1,f:2".into()));
        assert_eq!(resolved(None, Some("prod"), &both), Ok("p:1".into()));
        assert_eq!(resolved(None, None, &both), Ok("e:1".into()));
        assert_eq!(resolved(None, None, &both[1..]), Ok("p:1".into()));
        assert_eq!(resolved(None, None, &[("PFLEX_MDM", "")]), Ok("l:1,l:2".into()));
    }

    #[test]
    fn an_unresolvable_cluster_is_an_error() {
        assert_eq!(resolved(Some("nonsense"), None, &[]), Err(Exit::Usage));
        assert_eq!(resolved(Some(" , "), None, &[]), Err(Exit::Usage));
        assert_eq!(resolved(None, Some("nowhere"), &[]), Err(Exit::NotFound));
        let empty = resolve(&ClusterFlags::default(), |_| None, || Ok(ContextFile::default())).unwrap_err();
        assert_eq!(empty.exit(), Exit::Usage);
    }

    #[test]
    fn the_file_is_written_and_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pflex/config.toml");
        assert_eq!(ContextFile::load(&path).unwrap(), ContextFile::default());
        assert_eq!(
            ContextFile::update(&path, |there| std::mem::replace(there, file())).unwrap(),
            ContextFile::default()
        );
        assert_eq!(ContextFile::load(&path).unwrap(), file());
        std::fs::write(&path, "current = 3").unwrap();
        assert_eq!(ContextFile::load(&path).unwrap_err().exit(), Exit::Usage);
    }

    #[test]
    fn a_console_is_found_by_the_mdms_and_stays_when_they_change() {
        let text = "[contexts.prod]\nmdm = [\"p:1\"]\nconsole = \"https://c\"\n[contexts.other]\nmdm = [\"o:1\"]\n";
        let mut file: ContextFile = toml::from_str(text).unwrap();
        assert_eq!(file.console_of(&members("x:1,p:1")), Some("https://c"));
        assert_eq!(file.console_of(&members("o:1")), None);
        file.insert("prod", members("p:2"));
        assert_eq!(file.console_of(&members("p:2")), Some("https://c"));
    }

    #[test]
    fn without_the_current_context_there_is_none_and_the_others_are_named() {
        let mut file = file();
        file.retain(|name, _| name != LOCAL);
        let refused = resolve(&ClusterFlags::default(), |_| None, || Ok(file.clone())).unwrap_err();
        assert_eq!(refused.exit(), Exit::Usage);
        assert!(refused.to_string().contains("--context (one of prod)"), "{refused}");
        assert!(file.members(LOCAL).unwrap_err().to_string().contains("one of prod"));
    }

    #[test]
    fn the_context_hint_names_pflex_up_and_the_alternatives() {
        let hint = |file: ContextFile, variables: &[(&str, &str)]| {
            let variable =
                |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
            current_context_hint(&ClusterFlags::default(), variable, || Ok(file))
        };
        let start = "`pflex up` starts the local cluster again";
        assert_eq!(
            hint(file(), &[]),
            Some(format!("{start}; the current context is local; others for --context: prod"))
        );
        assert_eq!(hint(file(), &[("PFLEX_MDM", "e:1")]), None);
        let mut alone = file();
        // A second context with the same MDM addresses does not count as another cluster.
        alone.insert("prod", members("l:1,l:2"));
        assert_eq!(hint(alone.clone(), &[]).as_deref(), Some(start));
        alone.current = Some("prod".to_owned());
        assert_eq!(hint(alone, &[]), None);
    }

    #[test]
    fn the_ca_is_found_however_the_mdms_are_selected() {
        let mut file = ContextFile::default();
        let dir = Path::new("/a");
        file.insert("prod", members("a:1,b:1"));
        file.set_ca_dir(&members("b:1"), Some(dir));
        let tls = |file: &ContextFile, mdm: &str| {
            let flags = ClusterFlags { mdm: Some(mdm.to_owned()), context: None };
            super::ca_dir(&flags, |_| None, || Ok(file.clone()))
        };
        assert_eq!((tls(&file, "a:1").as_deref(), tls(&file, "c:1")), (Some(dir), None));
        file.set_ca_dir(&members("b:1"), None);
        assert_eq!(tls(&file, "a:1"), None);
        // A cluster that is not in the context file yet gets a new context, under a name that is not in use.
        file.insert("c", members("c:9"));
        file.set_ca_dir(&members("c:1,d:1"), Some(dir));
        assert_eq!((tls(&file, "d:1").as_deref(), tls(&file, "c:9")), (Some(dir), None));
        assert_eq!(file.names(|_, _| true), ["c", "c:1", "prod"]);
        assert_eq!(file.current, None, "commands go where they went");
    }
}
