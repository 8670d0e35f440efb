//! Sizes, rates, durations and dates as people type them. Pure.
//!
//! Flags, configuration files, cluster settings and the console all parse here, so a spelling means the same
//! everywhere. Units are case-insensitive. An error is a sentence that says what to write; the caller names the flag or
//! key.

mod date;
mod decimal_with_unit;
mod duration;
mod quantity;
mod setting;
pub mod text_file;

pub use date::{Since, parse_date};
pub use duration::{duration_warning, parse_duration};
pub use quantity::{NewSize, VolumeSize, parse_rate, parse_size};
pub use setting::{SettingValue, config_value, parse_setting};
