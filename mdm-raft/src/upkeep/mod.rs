//! What the leader does of itself: it looks at what it has heard (`liveness`) and at the state, and has the group execute what
//! follows.
//!
//! Reading order: `worker` (ticks, probes, proposes), `chapter` (whose history it is), `judgement` (verdicts as
//! commands), `homes` (what was lost for long gets another place), `leads` (who came or returned leads its share),
//! `moves` (drains and rebalances), `maintenance` (who is prepared for it enters), `scrubs` (when pools are read
//! through, and what devices say of their disks), `health` (what is logged of health reports), `reach` (what clients do
//! not reach), `filling` (pools that fill up), `cuts` (volumes that go over to new layers; `api::cuts` drives them),
//! `schedules` (snapshots that are taken and deleted by time).
//!
//! Only the leader judges. Whatever it concludes takes effect as a logged command that names the process it was about,
//! so a verdict that comes late hits nobody else.

mod chapter;
pub mod cuts;
pub(crate) mod filling;
mod health;
pub(crate) mod homes;
mod judgement;
pub(crate) mod leads;
pub(crate) mod maintenance;
pub(crate) mod moves;
mod reach;
pub mod schedules;
pub(crate) mod scrubs;
mod worker;

pub use worker::run;
