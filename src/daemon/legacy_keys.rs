//! Legacy spellings of MDM configuration keys. They stay supported, because deployed files use them. Pure.

/// The renamed keys of the daemons' configuration files, as pairs of legacy and current name.
const LEGACY_KEYS: [(&str, &str); 4] =
    [("dir", "data_dir"), ("listen-api", "listen_api"), ("listen-raft", "listen_raft"), ("pid-file", "pid_file")];

/// Returns the current name of a configuration key that may be spelled as in an older release.
pub(super) fn canonical_key<'a>(kind: &str, key: &'a str) -> &'a str {
    let older = LEGACY_KEYS.iter().find(|(older, _)| kind == "mdm" && *older == key);
    older.map_or(key, |(_, present)| present)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_mdm_had_other_spellings() {
        assert_eq!(
            ["dir", "pid-file", "id", "data_dir"].map(|key| canonical_key("mdm", key)),
            ["data_dir", "pid_file", "id", "data_dir"]
        );
        assert_eq!(["dir", "pid-file"].map(|key| canonical_key("sds", key)), ["dir", "pid-file"]);
    }
}
