//! The space that sealing needs, and how writers are admitted and slowed to keep it.

mod credit;
mod limit;
mod working_space;

pub use credit::{Credit, Pressure};
pub use limit::{Admission, PgLimit};
pub use working_space::WorkingSpace;
