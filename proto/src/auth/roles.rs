//! The roles of users.

use crate::pb::UserRole;

/// A user's role. Each role includes the permissions of the previous ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// A user role that reads everything except secrets.
    Monitor,
    /// A user role with a monitor's rights, plus managing volumes, clients, servers and devices.
    Operator,
    /// A user role with an operator's rights, plus managing MDM members, settings, backups and users.
    Admin,
}

impl Role {
    /// Returns the user role's number in stored state. These numbers must never change.
    pub const fn code(self) -> u32 {
        match self {
            Self::Monitor => 1,
            Self::Operator => 2,
            Self::Admin => 3,
        }
    }

    /// Returns the user role with this stored number; the inverse of [`Self::code`].
    pub const fn from_code(code: u32) -> Option<Self> {
        match code {
            1 => Some(Self::Monitor),
            2 => Some(Self::Operator),
            3 => Some(Self::Admin),
            _ => None,
        }
    }

    /// Returns the role's name on the command line and in messages.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Monitor => "monitor",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }

    /// Converts from the protobuf enum.
    pub const fn from_message(role: UserRole) -> Option<Self> {
        match role {
            UserRole::Unspecified => None,
            UserRole::Monitor => Some(Self::Monitor),
            UserRole::Operator => Some(Self::Operator),
            UserRole::Admin => Some(Self::Admin),
        }
    }

    /// Converts to the protobuf enum.
    pub const fn to_message(self) -> UserRole {
        match self {
            Self::Monitor => UserRole::Monitor,
            Self::Operator => UserRole::Operator,
            Self::Admin => UserRole::Admin,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_are_ordered_and_survive_conversion() {
        assert!(Role::Admin > Role::Operator && Role::Operator > Role::Monitor);
        for role in [Role::Monitor, Role::Operator, Role::Admin] {
            assert_eq!(Role::from_code(role.code()), Some(role));
            assert_eq!(Role::from_message(role.to_message()), Some(role));
        }
    }
}
