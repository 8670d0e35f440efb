use super::NemesisKind;

pub(super) const KINDS: &[NemesisKind] = &[];
