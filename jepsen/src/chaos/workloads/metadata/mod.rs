use super::WorkloadKind;

pub(super) const KIND: WorkloadKind = WorkloadKind {
    name: "metadata",
    description: "",
    unavailable: || Some("not written yet".into()),
    start: |_| Err(String::new()),
};
