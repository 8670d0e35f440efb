//! What each gRPC method demands of its caller, generated from its option `rule` (`proto/pflex/options.proto`).

use std::{collections::HashMap, sync::LazyLock};

use super::roles::Role;

/// The option `rule` of a method.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rule {
    /// Who may call the method in a cluster that requires authentication.
    pub access: RequiredAccess,
    /// What a project's credential needs; `None` if the method is closed to projects.
    pub in_project: Option<RequiredAccess>,
    /// The method has a dry run.
    pub has_dry_run: bool,
    /// A client calls the method for its own work, and is then not confined to its project.
    pub is_for_clients: bool,
    /// MDMs from before and after a restore call the method on one another.
    pub crosses_generations: bool,
}

/// Who may call a method of the MDM's gRPC API.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequiredAccess {
    /// Anyone may call the API method without authentication, as for logging in.
    Public,
    /// Only the cluster's own processes may call the method.
    Component,
    /// Only storage servers (SDS) may call the method.
    Server,
    /// Only storage clients (SDC) may call the method.
    Client,
    /// Only consoles may call the method, and MDMs, whose certificate a console on their host may use.
    Console,
    /// Users with at least this role, and the cluster's own processes, may call the API method.
    Role(Role),
}

/// The path and the rule of every method.
pub const RULES: &[(&str, Rule)] = &include!(concat!(env!("OUT_DIR"), "/rules.rs"));

static BY_PATH: LazyLock<HashMap<&str, Rule>> = LazyLock::new(|| RULES.iter().copied().collect());

impl Rule {
    /// For gRPC's health and reflection services, and for paths that the router refuses as unknown.
    const UNDECLARED: Self = Self {
        access: RequiredAccess::Public,
        in_project: Some(RequiredAccess::Public),
        has_dry_run: false,
        is_for_clients: false,
        crosses_generations: false,
    };

    /// Returns the rule of the method at `path`, such as `/pflex.v1.Admin/ListVolumes`.
    pub fn of(path: &str) -> Self {
        BY_PATH.get(path).copied().unwrap_or(Self::UNDECLARED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_finds_the_options_of_its_method() {
        let operator = RequiredAccess::Role(Role::Operator);
        let delete = Rule::of("/pflex.v1.Admin/DeleteVolume");
        assert_eq!((delete.access, delete.in_project, delete.has_dry_run), (operator, Some(operator), true));
        let transfer = Rule::of("/pflex.v1.Cluster/TransferLeader");
        assert_eq!((transfer.access, transfer.in_project, transfer.has_dry_run), (operator, None, false));
        assert_eq!(Rule::of("/other.v1.Admin/DeleteVolume"), Rule::UNDECLARED);
    }

    #[test]
    fn projects_get_only_methods_for_users_and_no_administrator() {
        for (path, rule) in RULES {
            let is_sound = match (rule.access, rule.in_project) {
                (_, None) | (RequiredAccess::Public, Some(RequiredAccess::Public)) => true,
                (RequiredAccess::Role(_), Some(RequiredAccess::Role(role))) => role < Role::Admin,
                (_, Some(_)) => false,
            };
            assert!(is_sound, "{path}");
        }
    }
}
