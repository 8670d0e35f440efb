//! The dashboards and alert rules of `deploy/`, embedded so that an installed `pflex` can write them out.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use crate::base::error::Failure;

macro_rules! embed {
    ($dir:literal: $($name:literal),*) => { &[$(($name, include_str!(concat!("../../../deploy/", $dir, $name)))),*] };
}

macro_rules! embed_dashboards {
    ($dir:literal) => {
        embed!($dir: "erasure.json", "io.json", "offsite.json", "overview.json", "quorum.json", "rebuild.json",
            "servers.json", "tokens.json", "volume.json")
    };
}

/// The name and text of each file.
type Files = &'static [(&'static str, &'static str)];

const DASHBOARDS: Files = embed_dashboards!("grafana/");
/// Preset for the containers' store and export interval.
const CONTAINER_DASHBOARDS: Files = embed_dashboards!("container/dashboards/");
const PROVISIONING: Files = embed!("grafana/": "provisioning.yml");
const RULES: Files = embed!("prometheus/": "otlp-relabel.yml", "pflex-rules.yml");
const DATA_SOURCE: &str = include_str!("../../../deploy/container/datasource.yaml");

#[derive(clap::Args, Debug)]
#[command(after_help = "Example:\n  sudo pflex dashboards /var/lib/grafana/dashboards/pflex\n\n\
                        Besides the dashboards, it writes provisioning.yml for Grafana, the alert rules\n\
                        pflex-rules.yml for Prometheus, and otlp-relabel.yml for VictoriaMetrics.")]
pub(crate) struct DashboardsArgs {
    /// The output directory; created if it does not exist.
    dir: PathBuf,
}

/// `pflex dashboards`: writes the files for an existing Grafana.
pub(crate) fn dashboards(args: &DashboardsArgs) -> Result<(), Failure> {
    let failed = |error| Failure::io(format!("write the dashboards to {}", args.dir.display()), error);
    fs::create_dir_all(&args.dir).map_err(failed)?;
    let files = [DASHBOARDS, PROVISIONING, RULES].concat();
    files.iter().try_for_each(|(name, text)| fs::write(args.dir.join(name), text)).map_err(failed)?;
    eprintln!("wrote the dashboards, provisioning.yml, pflex-rules.yml and otlp-relabel.yml to {}", args.dir.display());
    Ok(())
}

/// Writes what the containers mount. They run as other users, so all of it is readable whatever the umask is.
pub(super) fn write_for_containers(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(0o755))?;
    // The containers share their network namespace.
    let data_source = DATA_SOURCE.replace("//store:", "//127.0.0.1:");
    let files = [CONTAINER_DASHBOARDS, PROVISIONING, RULES, &[("datasource.yaml", data_source.as_str())]].concat();
    files.iter().try_for_each(|(name, text)| {
        fs::write(dir.join(name), text)?;
        fs::set_permissions(dir.join(name), Permissions::from_mode(0o644))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_dashboard_and_the_alert_rules_are_written_unchanged() {
        let out = tempfile::tempdir().unwrap();
        let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy");
        dashboards(&DashboardsArgs { dir: out.path().join("new") }).unwrap();
        let sources = fs::read_dir(deploy.join("grafana")).unwrap().map(|entry| entry.unwrap().path());
        for source in sources.chain([deploy.join("prometheus/pflex-rules.yml")]) {
            let written = fs::read(out.path().join("new").join(source.file_name().unwrap()));
            assert_eq!(written.ok(), fs::read(&source).ok(), "{}", source.display());
        }
    }
}
