//! `pflex cluster readdress`: rewrites the members' addresses in a stopped MDM's store, after all MDM hosts have moved
//! to another network.

use std::{path::Path, str::FromStr};

use pflex_common::net::Endpoint;
use pflex_mdm::daemon::{self, NewAddress, ReaddressError, Readdressed};
use pflex_mdm_raft::StoreError;
use pflex_proto::ids::MdmId;

use super::{CommandEnv, mdm::parse_id, mdm_config::MdmFile};
use crate::{
    base::error::{Exit, Failure},
    output::{Document, Record},
};

/// An MDM's id and new addresses, given as `ID=API` or `ID=API,RAFT`.
#[derive(Clone, Debug)]
pub(in crate::cli) struct MemberAddressArg(NewAddress);

impl FromStr for MemberAddressArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("`{text}` is not ID=HOST:PORT, such as 2=10.0.0.2:8001");
        let (id, addresses) = text.split_once('=').ok_or_else(wrong)?;
        let id = parse_id(id).map(MdmId).map_err(|_| wrong())?;
        let (api, raft) = addresses.split_once(',').map_or((addresses, None), |(api, raft)| (api, Some(raft)));
        let endpoint = |text: &str| text.parse::<Endpoint>().map_err(|error| error.to_string());
        Ok(Self(NewAddress { id, api: endpoint(api)?, raft: raft.map(endpoint).transpose()? }))
    }
}

/// Changes the member addresses in the Raft store of the stopped MDM whose configuration file is `config`.
pub(super) fn readdress(
    env: &CommandEnv,
    config: &Path,
    given: Vec<MemberAddressArg>,
    dry_run: bool,
) -> Result<(), Failure> {
    let file = MdmFile::load(config)?;
    let given: Vec<NewAddress> = given.into_iter().map(|given| given.0).collect();
    let members = daemon::readdress(&file.resolved, &given, dry_run).map_err(|error| {
        let exit = match &error {
            ReaddressError::NotAMember { .. } => Exit::NotFound,
            ReaddressError::Wildcard { .. } | ReaddressError::Shared(_) => Exit::Usage,
            ReaddressError::NoMembers | ReaddressError::Store(StoreError::InUse { .. }) => Exit::Conflict,
            ReaddressError::Store(_) => Exit::Failed,
        };
        Failure::new(exit, format!("change MDM addresses in the store of {}: {error}", config.display())).cause(error)
    })?;
    match (dry_run, members.iter().any(|member| member.before != member.after)) {
        (_, false) => eprintln!("all MDMs already have these addresses"),
        (true, true) => eprintln!("nothing was changed"),
        (false, true) => eprintln!("next: run this command on every other MDM host, then start the MDMs"),
    }
    env.print(&Document::List("members", members.iter().map(row).collect()))
}

fn row(member: &Readdressed) -> Record {
    Record::new(member.id.get())
        .column("id", "ID", member.id.get())
        .column("before", "BEFORE", &member.before.api_address)
        .column("address", "ADDRESS", &member.after.api_address)
        .column("raft_before", "RAFT BEFORE", &member.before.raft_address)
        .column("raft_address", "RAFT ADDRESS", &member.after.raft_address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_id_and_addresses_parse_from_one_argument() {
        let given = |text: &str| text.parse::<MemberAddressArg>().map(|given| given.0);
        let both = given("2=[fd00::2]:8001,[fd00::2]:8002").unwrap();
        assert_eq!((both.id, both.api.port(), both.raft.unwrap().port()), (MdmId(2), 8001, 8002));
        assert_eq!(given("mdm2=10.0.0.2:8001").unwrap().id, MdmId(2));
        assert!(given("3=mdm3:8001").unwrap().raft.is_none());
        for wrong in ["10.0.0.1:8001", "0=10.0.0.1:8001", "x=10.0.0.1:8001", "1=10.0.0.1", "1=10.0.0.1:8001,"] {
            assert!(given(wrong).is_err(), "{wrong}");
        }
    }
}
