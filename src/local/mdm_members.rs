//! Plans how `pflex up` changes the MDMs of a running cluster. Pure.

use pflex_proto::pb::ClusterMember;

use crate::base::error::{Exit, Failure};

/// What the flags of `pflex up` ask for.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Wanted {
    pub(super) voters: Option<u32>,
    pub(super) spares: Option<u32>,
    pub(super) replace_lost: bool,
}

/// The place of one new MDM.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Addition {
    Replacement { old: u64 },
    Voter,
    Spare,
}

/// Returns the MDMs to create. `lost` are the members whose store is gone.
pub(super) fn additions(members: &[ClusterMember], lost: &[u64], wanted: Wanted) -> Result<Vec<Addition>, Failure> {
    let mut additions: Vec<_> =
        lost.iter().filter(|_| wanted.replace_lost).map(|old| Addition::Replacement { old: *old }).collect();
    for (flag, count, addition) in [("mdm", wanted.voters, Addition::Voter), ("spares", wanted.spares, Addition::Spare)]
    {
        let has = members.iter().filter(|member| member.spare == (addition == Addition::Spare)).count();
        let count = count.map_or(has, |count| count as usize);
        let more = count.checked_sub(has).ok_or_else(|| {
            Failure::new(
                Exit::Conflict,
                format!("--{flag} {count}: this cluster has {has}, and `up` never removes MDMs"),
            )
            .remedy("remove one with `pflex mdm remove`")
        })?;
        additions.extend(std::iter::repeat_n(addition, more));
    }
    Ok(additions)
}

#[cfg(test)]
mod tests {
    use super::{Addition::*, *};

    #[test]
    fn a_cluster_grows_only_as_asked_and_never_shrinks() {
        let members = [1, 2, 3, 4].map(|id| ClusterMember { id, spare: id == 4, ..ClusterMember::default() });
        assert_eq!(additions(&members, &[2], Wanted::default()).unwrap(), []);
        let all = Wanted { voters: Some(5), spares: Some(2), replace_lost: true };
        assert_eq!(additions(&members, &[2], all).unwrap(), [Replacement { old: 2 }, Voter, Voter, Spare]);
        assert_eq!(additions(&members, &[], Wanted { voters: Some(1), ..all }).unwrap_err().exit(), Exit::Conflict);
    }
}
