//! What a command gets besides its own arguments.

use pflex_common::net::TlsContext;

use crate::{
    args::{options::Options, target::Target},
    base::{error::Failure, trace::Trace},
    connection::session::{DEFAULT_TIMEOUT, Session},
    output::{self, Document, Format},
};

/// What every command needs: the global options, the target cluster and the trace id.
pub(crate) struct CommandEnv {
    pub(super) options: Options,
    pub(super) target: Target,
    pub(super) trace: Trace,
    /// The TLS state of all the command's connections. [`CommandEnv::session`] loads the cluster's CA into it.
    pub(super) tls: TlsContext,
}

impl CommandEnv {
    /// Creates a client for the MDMs of the cluster that the flags, environment or current context select.
    pub(super) fn session(&self) -> Result<Session, Failure> {
        let members = self.target.members(&self.tls)?;
        Ok(Session::for_members(members, self.options.timeout.unwrap_or(DEFAULT_TIMEOUT), self.trace, &self.tls))
    }

    /// The output format given with `-o`, otherwise `default`.
    pub(super) fn format(&self, default: Format) -> Format {
        self.options.output.unwrap_or(default)
    }

    pub(super) fn print(&self, document: &Document) -> Result<(), Failure> {
        output::print(document, self.format(Format::Table))
    }
}
