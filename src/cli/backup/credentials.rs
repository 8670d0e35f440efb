//! Parses S3 credentials as people have them. Errors never quote the file, which is secret.

use std::collections::BTreeMap;

use pflex_proto::pb::BackupSecrets;
use serde_json::Value;

pub(in crate::cli) struct Credentials {
    pub(in crate::cli) secrets: BackupSecrets,
    /// Empty if the file names none.
    pub(super) region: String,
}

type Entries<'a> = Vec<(&'a str, &'a str)>;

/// The names in a credentials file, in the CSV of the AWS console, and in the JSON of AWS and of MinIO.
const KEY_ID: [&str; 4] = ["aws_access_key_id", "Access key ID", "AccessKeyId", "accessKey"];
const SECRET: [&str; 4] = ["aws_secret_access_key", "Secret access key", "SecretAccessKey", "secretKey"];

pub(in crate::cli) fn parse(text: &str, profile: Option<&str>) -> Result<Credentials, String> {
    let json = serde_json::from_str::<Value>(text.trim_start_matches('\u{feff}')).ok();
    let mut profiles = json.as_ref().map_or_else(|| profiles(text), |json| json_profiles("default", json));
    profiles.retain(|_, entries| entries.iter().any(|(name, _)| is_one_of(name, &KEY_ID)));
    let entries = match profile {
        Some(name) => profiles.remove(name).ok_or_else(|| format!("it has no access key in a profile {name}"))?,
        None if profiles.len() <= 1 => profiles.into_values().next().unwrap_or_default(),
        None => profiles.remove("default").ok_or("it has several profiles; choose one with --profile")?,
    };
    let value_of = |names: &[&str]| {
        let mut values = entries.iter().filter(|(name, _)| is_one_of(name, names)).map(|(_, value)| *value);
        let first = values.next().unwrap_or_default();
        if values.all(|value| value == first) {
            Ok(first.to_owned())
        } else {
            Err(format!("{} is set more than once", names[0]))
        }
    };
    let required = |names: &[&str]| {
        Some(value_of(names)?)
            .filter(|value| !value.is_empty())
            .ok_or_else(|| format!("it has no line `{} = ...`", names[0]))
    };
    let secrets = BackupSecrets {
        access_key_id: required(&KEY_ID)?,
        secret_access_key: required(&SECRET)?,
        session_token: value_of(&["aws_session_token", "SessionToken"])?,
        encryption_key: Vec::new(),
    };
    let region = Some(value_of(&["region", "aws_region"])?).filter(|region| !region.is_empty());
    Ok(Credentials { secrets, region: region.unwrap_or(value_of(&["aws_default_region"])?) })
}

/// Each object is a profile, called like its key. The aliases of MinIO's client thus become profiles.
fn json_profiles<'a>(name: &'a str, json: &'a Value) -> BTreeMap<&'a str, Entries<'a>> {
    let fields = || json.as_object().into_iter().flatten();
    let own = fields().filter_map(|(name, value)| Some((name.as_str(), value.as_str()?))).collect();
    let nested = fields().filter(|(_, value)| value.is_object()).flat_map(|(name, value)| json_profiles(name, value));
    nested.chain([(name, own)]).filter(|(_, entries): &(_, Entries<'_>)| !entries.is_empty()).collect()
}

/// Lines outside a section belong to the profile `default`.
fn profiles(text: &str) -> BTreeMap<&str, Entries<'_>> {
    let mut profiles = BTreeMap::<_, Entries<'_>>::new();
    let mut current = "default";
    let mut columns = None;
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with(['#', ';'])) {
        let entries = profiles.entry(current).or_default();
        let cells = line.split([',', ';', '\t']).map(bare);
        if let Some(names) = columns.clone() {
            entries.extend(std::iter::zip(names, cells));
        } else if cells.clone().any(|cell| is_one_of(cell, &KEY_ID)) {
            columns = Some(cells);
        } else if let Some((section, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            current = section.trim_start_matches("profile ").trim();
        } else if let Some((name, value)) = line.trim_start_matches("export ").split_once('=') {
            // Only a shell ends a statement with a semicolon.
            let value = if line.starts_with("export ") { value.trim_end_matches(';') } else { value };
            entries.push((name.trim(), bare(value)));
        }
    }
    profiles
}

/// Removes quotes and a trailing comment. A comment follows white space, because a secret may contain `#`.
fn bare(value: &str) -> &str {
    let value = value.trim();
    let quoted = ['"', '\''].into_iter().find_map(|quote| Some(value.strip_prefix(quote)?.split_once(quote)?.0));
    let comment = [" #", "\t#", " ;", "\t;"].into_iter().filter_map(|start| value.find(start)).min();
    quoted.unwrap_or(value[..comment.unwrap_or(value.len())].trim_end())
}

fn is_one_of(name: &str, names: &[&str]) -> bool {
    names.iter().any(|it| it.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORK: &str = "[profile work]\naws_access_key_id = W\naws_secret_access_key = se=c#ret\nregion = eu-west-1\n";

    #[test]
    fn each_usual_form_gives_the_same_key() {
        for text in [
            &format!(
                "{WORK}[default]\n# aws_access_key_id = old\naws_access_key_id = ID\naws_secret_access_key = se=c#ret"
            ),
            "\u{feff}User name,Access key ID,Secret access key\r\nbackups,ID,se=c#ret\r\n\r\n",
            "export AWS_ACCESS_KEY_ID=ID # backups\nexport AWS_SECRET_ACCESS_KEY=\"se=c#ret\" # new\n",
            "Access key ID;Secret access key\nID;se=c#ret\n",
            r#"{"AccessKey": {"UserName": "backups", "AccessKeyId": "ID", "SecretAccessKey": "se=c#ret"}}"#,
            r#"{"url": "https://minio.example.com", "accessKey": "ID", "secretKey": "se=c#ret", "api": "s3v4"}"#,
        ] {
            let Credentials { secrets, region } = parse(text, None).unwrap();
            assert_eq!([secrets.access_key_id, secrets.secret_access_key, region], ["ID", "se=c#ret", ""]);
        }
    }

    #[test]
    fn a_profile_is_never_guessed_and_errors_show_no_secret() {
        let two = WORK.replace("work", "home").replace("eu-", "us-") + WORK;
        assert_eq!(parse(WORK, None).unwrap().region, "eu-west-1");
        assert_eq!(parse(&two, Some("home")).unwrap().region, "us-west-1");
        let twice = format!("{WORK}aws_access_key_id = X");
        for (text, profile) in [(&*two, None), (WORK, Some("home")), (&twice, None), ("ID:se=c#ret", None)] {
            assert!(!parse(text, profile).err().unwrap().contains("c#ret"));
        }
    }
}
