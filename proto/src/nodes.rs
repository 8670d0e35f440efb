//! How the command line and the console name the daemons of a node.

use crate::pb::{ComponentKind, NodeDaemon};

impl NodeDaemon {
    /// Returns the command that runs it: `sds`, `sdc`, `mdm` or `mgmt`.
    pub fn kind_word(&self) -> &'static str {
        match self.kind() {
            ComponentKind::Mdm => "mdm",
            ComponentKind::Sds => "sds",
            ComponentKind::Sdc => "sdc",
            ComponentKind::Mgmt => "mgmt",
            ComponentKind::Unspecified => "unknown",
        }
    }

    /// Returns its entry in a list of its node's daemons, like `sds` or `mdm2 (leader)`.
    pub fn label(&self) -> String {
        let name = if self.kind() == ComponentKind::Mdm { &self.name } else { self.kind_word() };
        match self.role.as_str() {
            _ if !self.active => format!("{name} (down)"),
            "" | "follower" => name.to_owned(),
            role => format!("{name} ({role})"),
        }
    }
}
