//! Sizes as people read them; [`crate::input`] parses them.

/// A size for a person: `1 GiB`, `1.5 GiB`, `4 KiB`. One decimal, so not exact.
pub fn format_size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let unit = (63 - bytes.leading_zeros()) / 10; // the power of 1024: 1 for KiB
    let scale = 1u64 << (10 * unit);
    let whole = bytes / scale;
    let tenth = (u128::from(bytes % scale) * 10 / u128::from(scale)) as u64;
    let name = UNITS[unit as usize - 1];
    if tenth == 0 { format!("{whole} {name}") } else { format!("{whole}.{tenth} {name}") }
}
