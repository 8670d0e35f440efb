//! Users and their credentials. These commands need no other table, so they borrow none.

mod credentials;
mod users;

use crate::state::{
    model::{Credential, Password, User},
    tracked_table::owned_tables,
};

owned_tables! {
    Accounts {
        users: User,
        passwords: Password,
        credentials: Credential,
    }
}

impl Accounts {
    pub(in crate::state) fn user_by_name(&self, name: &str) -> Option<&User> {
        self.users.values().find(|user| user.name == name)
    }
}
