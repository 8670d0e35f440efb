//! A host joins a cluster with TLS as the client of a project.

use super::hosts::run_script;

const SCRIPT: &str = r#"
export HOME=$dir
status_is() { local wanted=$1 status=0; shift; "$@" >said 2>&1 || status=$?; [ $status = "$wanted" ]; }
shows() { "$pflex" sdc show node1 -o json | grep -q "$1"; }
token() { PFLEX_TOKEN=$key "$pflex" cluster join-token create --role sdc --name node1 -o name "$@"; }
# The token is wrapped and quoted as by a mail program.
join() { "$pflex" sdc --join "$(fold -w 60 | sed 's/^/> /; s/$/\r/')" --data-dir "$1" --address "$2" --no-start; }

"$pflex" cluster init --address 10.99.0.1 --data-dir mdm1 >/dev/null
"$pflex" mdm --config mdm1/mdm.toml 2>mdm1.log &
"$pflex" project create shop --timeout 60s >/dev/null
key=$("$pflex" key create shop --role operator --project shop -o name)

token | join first 10.99.0.2
"$pflex" sdc --config first/sdc.toml 2>first.log &
shows '"project": "shop"'
until_so shows '"status": "ACTIVE"'

status_is 4 token
token --replace | join second 10.99.0.3
shows '"project": "shop"'
"#;

#[test]
fn a_host_joins_its_tokens_project_and_replaces_an_active_client_only_on_request() {
    let dir = tempfile::tempdir().unwrap();
    run_script(SCRIPT, dir.path(), &["mdm1", "first"]);
}
