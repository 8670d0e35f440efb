//! Commands for the whole cluster do not take what a project sees for all that there is.

use super::Team;
use crate::kit::{Cluster, stderr};

#[test]
fn a_projects_key_neither_retires_local_servers_nor_approves_an_upgrade() {
    let cluster = Cluster::start();
    let shop = Team::create(&cluster, "shop");
    shop.refused(&format!("up --dir {}", cluster.dir().display()), 5, "unset PFLEX_TOKEN");
    cluster.kill("sds1");
    shop.refused("cluster upgrade-check", 5, "unset PFLEX_TOKEN");
    let restart = stderr(&cluster.up(0));
    assert!(restart.contains("starting sds1"), "{restart}");
}
