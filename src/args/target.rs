//! The cluster selection flags `--mdm` and `--context`, accepted before the subcommand or anywhere after it.
//!
//! `up --mdm 3` has another meaning, and clap cannot exclude one command from a global option. So the flags are defined
//! twice: at the top level, and as globals within each subcommand.

/// The cluster selection flags after the subcommand.
#[derive(clap::Args, Clone, Debug, Default)]
#[command(next_help_heading = "Cluster selection")]
pub(crate) struct Target {
    /// MDM addresses, as HOST:PORT,HOST:PORT,... [variable: PFLEX_MDM; default: from the context].
    #[arg(long, global = true, value_name = "HOST:PORT,...")]
    pub(crate) mdm: Option<String>,
    /// A context from ~/.config/pflex/config.toml [variable: PFLEX_CONTEXT; default: the current one].
    #[arg(long, global = true, value_name = "NAME", conflicts_with = "mdm")]
    pub(crate) context: Option<String>,
}

/// The cluster selection flags before the subcommand.
#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct TopTarget {
    #[arg(id = "top_mdm", long = "mdm", hide = true, value_name = "HOST:PORT,...")]
    mdm: Option<String>,
    #[arg(id = "top_context", long = "context", hide = true, value_name = "NAME", conflicts_with = "top_mdm")]
    context: Option<String>,
}

impl TopTarget {
    /// Merges the cluster selection flags given before and after the subcommand; those after it win.
    pub(crate) fn merge(self, inner: Target) -> Target {
        if inner.mdm.is_some() || inner.context.is_some() {
            return inner;
        }
        Target { mdm: self.mdm, context: self.context }
    }
}
