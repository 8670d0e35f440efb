//! Where this host's daemons keep their files and what runs them: the package's services, or one directory.

use std::{
    fs::File,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use pflex_common::{
    durable_file,
    net::{Endpoint, TlsContext},
};
use pflex_proto::ids::ClusterId;

use super::{Account, block_on, detached_processes, systemd};
use crate::{
    base::{
        error::{Exit, Failure},
        role::Role,
        text_file,
        trace::Trace,
    },
    connection::{
        contexts::{self, ContextFile, xdg_dir},
        selection::add_known_mdms,
        session::{DEFAULT_TIMEOUT, Session},
        sudo_user,
    },
    daemon::{MDM_API_PORT, Settings, join_flags::console_address, make_private},
    host::{attach_service::systemctl, process},
};

/// The directory of a host without the package, below the user's data directory.
const DEFAULT_DIR: &str = "pflex/host";

pub(super) enum Installation {
    /// systemd runs the daemons as the service account.
    Services(Account),
    /// The daemons are detached processes of this user, each with a subdirectory.
    Directory(PathBuf),
}

impl Installation {
    /// Chooses `dir`, else the services if the package is installed and systemd runs, else the default directory.
    pub(super) fn find(dir: Option<PathBuf>) -> Result<Self, Failure> {
        let dir = match dir {
            Some(dir) => dir,
            None if Path::new("/run/systemd/system").exists() && Account::exists() => {
                return Account::find().map(Self::Services);
            }
            None => default_dir()?,
        };
        std::path::absolute(&dir)
            .map(Self::Directory)
            .map_err(|error| Failure::io(format!("find {}", dir.display()), error))
    }

    /// Keeps other runs of `pflex setup` out until the result is dropped.
    pub(super) fn lock(&self) -> Result<File, Failure> {
        let dir = match self {
            Self::Services(_) => Path::new("/etc/pflex"),
            Self::Directory(dir) => make_private(dir).map(|()| dir.as_path())?,
        };
        let file = File::open(dir).map_err(|error| Failure::io(format!("open {}", dir.display()), error))?;
        match file.try_lock() {
            Err(std::fs::TryLockError::WouldBlock) => {
                let why = format!("another `pflex setup` is running in {}", dir.display());
                Err(Failure::new(Exit::Conflict, why).remedy("wait until it is done"))
            }
            // A file system without locks is no reason to fail.
            Ok(()) | Err(std::fs::TryLockError::Error(_)) => Ok(file),
        }
    }

    pub(super) fn data_dir(&self, role: Role) -> PathBuf {
        match self {
            Self::Services(_) => role.system_data_dir(),
            Self::Directory(dir) => dir.join(role.as_str()),
        }
    }

    pub(super) fn config(&self, role: Role) -> PathBuf {
        match self {
            Self::Services(_) => role.system_config(),
            Self::Directory(_) => self.data_dir(role).join(format!("{role}.toml")),
        }
    }

    pub(super) fn settings(&self, role: Role) -> Result<Settings, Failure> {
        Settings::read(role.as_str(), &self.config(role))
    }

    /// The cluster of this host's server, or else of its MDM.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        let of_server = || pflex_sds::daemon::cluster_of(&self.settings(Role::Sds).ok()?.data_dir()?);
        let of_mdm = || self.settings(Role::Mdm).ok()?.parse::<toml::Table>().ok()?.remove("cluster")?.try_into().ok();
        of_server().or_else(of_mdm)
    }

    /// Whether the daemon has joined. Completes a join that was interrupted before its configuration was moved.
    pub(super) fn has(&self, role: Role) -> Result<bool, Failure> {
        if let Self::Services(account) = self
            && !role.system_config().exists()
            && role.joined_config().exists()
        {
            account.adopt(&role.joined_config(), &role.system_config())?;
        }
        Ok(self.config(role).exists())
    }

    /// The daemons that have joined, in the order in which they start.
    pub(super) fn roles(&self) -> Result<Vec<Role>, Failure> {
        Role::ALL.into_iter().filter_map(|role| self.has(role).map(|has| has.then_some(role)).transpose()).collect()
    }

    /// Returns a command that runs as the daemons' user.
    pub(super) fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        match self {
            Self::Services(account) => drop(account.run_as(&mut command)),
            Self::Directory(_) => process::remove_overrides(&mut command),
        }
        command
    }

    /// Has the daemon write its configuration. `words` are the arguments of the command that does so.
    pub(super) fn enrol(&self, role: Role, words: &[String], token: Option<&str>) -> Result<(), Failure> {
        let dir = self.data_dir(role);
        let failed = |error| Failure::io(format!("set up the {role}"), error);
        if let Self::Services(account) = self {
            account.make_dir(&dir).map_err(failed)?;
        }
        let mut command = self.command(std::env::current_exe().map_err(failed)?);
        // The token goes through a pipe, because every user can read command lines.
        command.args(words).arg("--data-dir").arg(dir).args(token.map(|_| "--join=-"));
        let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(failed)?;
        if let Some((mut pipe, token)) = child.stdin.take().zip(token) {
            // A child that exits without reading says why.
            drop(pipe.write_all(token.as_bytes()));
        }
        let output = child.wait_with_output().map_err(failed)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        if !output.status.success() {
            let exit = process::exit_of(output.status.code());
            return Err(Failure::new(exit, stderr.trim_start_matches("error: ")));
        }
        // The path that the daemon names is not where a service's configuration stays.
        for line in stderr.lines() {
            eprintln!("{role}: {}", line.split("; its configuration").next().unwrap_or(line));
        }
        self.has(role).map(drop)
    }

    /// Appends to a daemon's configuration, which keeps the operator's comments.
    pub(super) fn append(&self, role: Role, more: &str) -> Result<(), Failure> {
        self.write_config(role, &format!("{}\n{more}", text_file::read("configuration", &self.config(role))?))
    }

    pub(super) fn write_config(&self, role: Role, text: &str) -> Result<(), Failure> {
        let path = self.config(role);
        let written = match self {
            Self::Services(account) => account.replace_config(&path, text),
            Self::Directory(_) => durable_file::replace_private(&path, text.as_bytes()).map_err(io::Error::other),
        };
        written.map_err(|error| Failure::io(format!("write {}", path.display()), error))
    }

    /// Starts a daemon unless it runs, and waits until it has bound its ports. Its cluster need not be up.
    pub(super) fn start(&self, role: Role, timeout: Duration) -> Result<(), Failure> {
        match self {
            // `systemctl enable` also reloads systemd, which runs the generator that adds the unit's required mounts.
            Self::Services(_) => self.systemctl(role, &["enable", "--now"]),
            Self::Directory(_) => detached_processes::start(role, &self.config(role), &self.data_dir(role), timeout),
        }
    }

    pub(super) fn stop(&self, role: Role, timeout: Option<Duration>) -> Result<(), Failure> {
        match self {
            Self::Services(_) => self.systemctl(role, &["stop"]).inspect(|()| eprintln!("{role} stopped")),
            Self::Directory(_) => detached_processes::stop(role, &self.data_dir(role), timeout),
        }
    }

    /// Has the running server open the devices that were added to its configuration.
    pub(super) fn reload_server(&self) -> Result<(), Failure> {
        match self {
            Self::Services(_) => self.systemctl(Role::Sds, &["reload"]),
            Self::Directory(_) => detached_processes::reload(&self.data_dir(Role::Sds)),
        }
    }

    /// Whether the daemon runs as [`Self::start`] would start it. One that was started by hand does not count.
    pub(super) fn is_running(&self, role: Role) -> bool {
        match self {
            Self::Services(_) => systemctl(&["is-active", &role.unit()]).is_ok(),
            Self::Directory(_) => detached_processes::find(&self.data_dir(role)).is_ok_and(|found| found.is_some()),
        }
    }

    pub(super) fn wait_until_healthy(&self, role: Role, timeout: Duration) -> Result<(), Failure> {
        systemd::wait_until_healthy(role, &self.settings(role)?, timeout, || self.is_running(role))
            .map_err(|failure| failure.remedy(self.see_log(role)))
    }

    /// The error with which a daemon has exited.
    pub(super) fn last_error(&self, role: Role) -> Option<String> {
        match self {
            Self::Services(_) => systemd::last_error(&role.unit()),
            Self::Directory(_) => process::last_error_line(&detached_processes::log_file(&self.data_dir(role)), 0),
        }
    }

    pub(super) fn see_log(&self, role: Role) -> String {
        let log = match self {
            Self::Services(_) => format!("`journalctl -u {}`", role.unit()),
            Self::Directory(_) => detached_processes::log_file(&self.data_dir(role)).display().to_string(),
        };
        format!("see {log}, fix the cause and run this command again")
    }

    fn systemctl(&self, role: Role, words: &[&str]) -> Result<(), Failure> {
        let unit = role.unit();
        systemctl(&[words, &[unit.as_str()]].concat())
            .map_err(|why| Failure::new(Exit::Failed, format!("{} {unit}: {why}", words[0])).remedy(self.see_log(role)))
    }

    /// Calls the cluster with the certificate of this host's MDM, which is at `address`.
    pub(super) fn with_cluster<T>(
        &self,
        address: &str,
        trace: Trace,
        call: impl AsyncFnOnce(&Session) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let settings = self.settings(Role::Mdm)?;
        let tls = TlsContext::plaintext();
        let mut members = settings.mdms();
        let own = Endpoint::new(address, MDM_API_PORT);
        members.extend(Some(own).filter(|own| !members.contains(own)));
        if let Some(dir) = settings.tls_dir() {
            tls.trust_ca(dir).map_err(|error| Failure::new(Exit::Failed, error.to_string()))?;
            add_known_mdms(dir, &mut members, &tls);
        }
        block_on(async { call(&Session::new(members, DEFAULT_TIMEOUT, trace, &tls)).await })
    }

    /// The command line of `pflex setup VERB` for this installation.
    pub(super) fn verb(&self, verb: &str) -> String {
        match self {
            Self::Directory(dir) if default_dir().ok().as_ref() != Some(dir) => {
                format!("`pflex setup {verb} --dir {}`", dir.display())
            }
            Self::Directory(_) | Self::Services(_) => format!("`pflex setup {verb}`"),
        }
    }

    /// Adds the cluster to the user's contexts. An MDM's certificate lets the user in without a password, so other
    /// daemons on an MDM's host leave the context alone.
    pub(super) fn add_context(&self, role: Role) {
        let add = || {
            let settings = self.settings(role)?;
            let Some(tls) = settings.tls_dir().filter(|_| role == Role::Mdm || !self.config(Role::Mdm).exists()) else {
                return Ok(None);
            };
            let mut mdm = settings.mdms();
            let own = settings.listener("api").map(|(_, api)| api);
            mdm.extend(own.filter(|api| !api.is_wildcard() && !mdm.contains(api)));
            let name = if matches!(self, Self::Services(_)) { "system" } else { "host" };
            let console = self.config(Role::Mgmt).exists().then(|| self.settings(Role::Mgmt)).transpose()?;
            let console = console.map(|settings| console_address(&settings).wildcard_to_loopback());
            ContextFile::update(&contexts::path()?, |file| {
                let before = file.set_secured(name, mdm, tls.into());
                if let Some(console) = console {
                    file.set_console(
                        name,
                        format!("{}://{console}", if console.is_local() { "http" } else { "https" }),
                    );
                }
                before
            })
        };
        match add() {
            Ok(Some(before)) => {
                eprintln!("commands now go to this cluster; use `--context {before}` for the previous one")
            }
            Ok(None) => {}
            Err(failure) => eprintln!("cannot add the cluster to your context file: {failure}"),
        }
    }
}

/// Returns the configuration of the client in the default directory of this user, or of the one who ran `sudo`.
pub(crate) fn client_config() -> Option<PathBuf> {
    let users = sudo_user::home().map(|home| home.join(".local/share").join(DEFAULT_DIR));
    let dirs = default_dir().ok().into_iter().chain(users);
    dirs.map(|dir| Installation::Directory(dir).config(Role::Sdc)).find(|config| config.exists())
}

fn default_dir() -> Result<PathBuf, Failure> {
    Ok(xdg_dir("XDG_DATA_HOME", ".local/share")?.join(DEFAULT_DIR))
}
