//! What `pflex status` shows when no MDM answers: whether the servers continue on their grace.

use pflex_admin::grace;
use pflex_common::net::Endpoint;
use pflex_proto::pb::Reason;

use super::status::reason;
use crate::{
    cli::CommandEnv,
    error::Failure,
    local,
    mdm_client::Session,
    output::{self, Document, Format, Record, Value},
};

const DEFAULT_API_PORT: u16 = 8001;
const DEFAULT_MANAGEMENT_PORT: u16 = 9200;

/// Prints nothing unless a server is found that hears no leader either.
pub(super) async fn print(session: &Session, env: &CommandEnv) -> Result<(), Failure> {
    let mdms = session.mdm().members();
    // Only the MDMs list the servers, but `pflex setup` puts one beside each.
    let beside = mdms.iter().filter(|mdm| mdm.port() == DEFAULT_API_PORT);
    let beside =
        || beside.map(|mdm| (mdm.host().to_string(), Endpoint::new(mdm.host(), DEFAULT_MANAGEMENT_PORT))).collect();
    let local = local::servers_of(&mdms);
    let servers = grace::Servers { were_active: local.is_some(), ports: local.unwrap_or_else(beside) };
    let Some(finding) = grace::finding(servers, session.tls()).await else { return Ok(()) };
    match env.format(Format::Table) {
        Format::Table | Format::Wide => {
            let Reason { severity, object, cause, remedy, .. } = &finding;
            output::write_styled(&format!("health:    critical\n           {severity}: {object}: {cause}; {remedy}\n"))
        }
        format @ (Format::Json | Format::Yaml | Format::Csv | Format::Name) => {
            let record = Record::new("cluster")
                .column("health", "HEALTH", "critical")
                .hidden("reasons", Value::List(vec![reason(&finding)]));
            output::print(&Document::One(record), format)
        }
    }
}
