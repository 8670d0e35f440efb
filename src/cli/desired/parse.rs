//! Reads the text of a cluster file, and finds every mistake that shows without a cluster. Pure.

use pflex_common::{input::parse_setting, registration::is_legal_name};
use pflex_mdm_core::state::{limits::MAX_PGS_PER_POOL, model::Calendar};
use toml::de::{DeTable, DeValue};

use super::{
    model::{Fields, File, Key, Problem},
    schema::{Field, Kind, Omitted, Place, VERSION},
    value::{self, NAME_RULE},
};

/// The rules by which a backup schedule keeps backups.
pub(super) const RETENTION: [Field; 4] = [Field::KeepLast, Field::KeepDaily, Field::KeepWeekly, Field::KeepMonthly];
/// How similar a known key must be to a mistyped one to be suggested.
const MIN_SIMILARITY: f64 = 0.8;

pub(super) fn parse(text: &str) -> Result<File, Vec<Problem>> {
    let line_ends = text.match_indices('\n').map(|(at, _)| at).collect();
    let mut parser = Parser { line_ends, file: File::default(), problems: Vec::new() };
    match DeTable::parse(text) {
        Ok(table) => parser.document(table.get_ref()),
        // The error's own display quotes the line, which may hold a secret.
        Err(error) => parser.refuse(parser.line(error.span().map_or(0, |span| span.start)), error.message().to_owned()),
    }
    if parser.problems.is_empty() { Ok(parser.file) } else { Err(parser.problems) }
}

/// Names the known word that `word` most likely means, or else all of them.
pub(super) fn suggest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    let known: Vec<&str> = known.into_iter().collect();
    let scored = known.iter().map(|other| (strsim::jaro_winkler(word, other), other));
    match scored.filter(|(score, _)| *score >= MIN_SIMILARITY).max_by(|a, b| a.0.total_cmp(&b.0)) {
        Some((_, nearest)) => format!("did you mean `{nearest}`?"),
        None => format!("use {}", known.join(", ")),
    }
}

struct Parser {
    line_ends: Vec<usize>,
    file: File,
    problems: Vec<Problem>,
}

/// A key of a TOML table.
struct Entry<'a> {
    name: &'a str,
    line: usize,
    raw: &'a DeValue<'a>,
}

impl Parser {
    fn document(&mut self, table: &DeTable<'_>) {
        let entries = self.entries(table);
        // An empty or truncated download must not pass for a cluster without objects.
        match entries.iter().find(|entry| entry.name == "version") {
            Some(entry) if value::number(entry.raw) == Some(VERSION) => {}
            Some(entry) => return self.refuse(entry.line, format!("this release reads only `version = {VERSION}`")),
            None => self.refuse(1, format!("the file must begin with `version = {VERSION}`")),
        }
        let kinds_at = |place| Kind::ALL.into_iter().filter(move |kind| kind.place() == place);
        for entry in entries {
            match (entry.name, kinds_at(Place::Top).find(|kind| kind.as_str() == entry.name)) {
                ("version", _) => {}
                ("settings", _) => self.settings("", &entry),
                ("alerts", _) => {
                    for channel in self.table(&entry, "[alerts.webhook]") {
                        match kinds_at(Place::Alerts).find(|kind| kind.as_str() == channel.name) {
                            Some(kind) => self.object(Key::new(kind, ""), &channel),
                            None => self.unknown(&channel, "alerts", kinds_at(Place::Alerts).map(Kind::as_str)),
                        }
                    }
                }
                (_, Some(kind)) => {
                    for object in self.table(&entry, &format!("[{kind}.NAME]")) {
                        self.object(Key::new(kind, object.name), &object);
                    }
                }
                (_, None) => {
                    let known = kinds_at(Place::Top).map(Kind::as_str).chain(["settings", "alerts"]);
                    self.unknown(&entry, "the file", known);
                }
            }
        }
    }

    /// TOML reads `rebuild.delay_ms = 5` as nested tables, unless the key is quoted. Both name the same setting.
    fn settings(&mut self, prefix: &str, table: &Entry<'_>) {
        for entry in self.table(table, "[settings]") {
            let key = Key::new(Kind::Setting, &format!("{prefix}{}", entry.name));
            if entry.raw.is_table() {
                self.settings(&format!("{}.", key.name), &entry);
                continue;
            }
            match value::quantity(entry.raw).and_then(|text| parse_setting(&key.name, &text)) {
                Ok(_) if self.file.config.contains_key(&key) => self.refuse(entry.line, format!("{key} is set twice")),
                Ok(parsed) => {
                    self.file.lines.insert((key.clone(), None), entry.line);
                    self.file.config.insert(key, Fields::default().with(Field::Value, parsed.value));
                }
                Err(why) => self.refuse(entry.line, format!("{key}: {why}")),
            }
        }
    }

    fn object(&mut self, key: Key, table: &Entry<'_>) {
        let kind = key.kind;
        let known_problems = self.problems.len();
        if !is_legal_name(table.name) {
            self.refuse(table.line, format!("{key}: {NAME_RULE}"));
        }
        self.file.lines.insert((key.clone(), None), table.line);
        let mut fields = Fields::defaults(kind);
        for entry in self.table(table, "a table, with its keys below it") {
            if let Some((link, name)) = kind.link().filter(|(_, name)| *name == entry.name) {
                for other in self.table(&entry, &format!("[{kind}.NAME.{name}.NAME]")) {
                    self.object(Key::link(link, &key.name, other.name), &other);
                }
            } else if let Some(spec) = Field::from_word(entry.name).and_then(|field| kind.spec(field)) {
                self.file.lines.insert((key.clone(), Some(spec.field)), entry.line);
                match spec.of.read(entry.raw) {
                    Ok(value) => fields.set(spec.field, value),
                    Err(why) => self.refuse(entry.line, format!("{key}: `{}`: {why}", spec.field)),
                }
            } else {
                let known = kind.specs().iter().map(|spec| spec.field.as_str());
                self.unknown(&entry, &key.to_string(), known.chain(kind.link().map(|(_, name)| name)));
            }
        }
        // Further complaints about this object would only follow from the first.
        if self.problems.len() == known_problems
            && let Err((field, why)) = settle(kind, &mut fields)
        {
            self.problems.push(self.file.problem(&key, Some(field), why));
        }
        self.file.config.insert(key, fields);
    }

    fn table<'a>(&mut self, entry: &Entry<'a>, form: &str) -> Vec<Entry<'a>> {
        let Some(table) = entry.raw.as_table() else {
            self.refuse(entry.line, format!("write `{}` as {form}", entry.name));
            return Vec::new();
        };
        self.entries(table)
    }

    fn entries<'a>(&self, table: &'a DeTable<'a>) -> Vec<Entry<'a>> {
        let entries = table.iter().map(|(name, raw)| Entry {
            name: name.get_ref(),
            line: self.line(name.span().start),
            raw: raw.get_ref(),
        });
        entries.collect()
    }

    fn unknown<'a>(&mut self, entry: &Entry<'_>, owner: &str, known: impl IntoIterator<Item = &'a str>) {
        let dots = if entry.raw.is_table() { " (a name with a dot needs quotes)" } else { "" };
        self.refuse(entry.line, format!("{owner} has no key `{}`{dots}; {}", entry.name, suggest(entry.name, known)));
    }

    fn line(&self, offset: usize) -> usize {
        self.line_ends.partition_point(|end| *end < offset) + 1
    }

    fn refuse(&mut self, line: usize, text: String) {
        self.problems.push(Problem { line: Some(line), text });
    }
}

/// Checks the keys of one object against each other, and spells a calendar as the MDM does.
fn settle(kind: Kind, fields: &mut Fields) -> Result<(), (Field, String)> {
    let require = |holds: bool, field: Field, why: &str| if holds { Ok(()) } else { Err((field, why.to_owned())) };
    for spec in kind.specs().iter().filter(|spec| spec.omitted == Omitted::Required) {
        let is_given = fields.get(spec.field).is_some_and(|value| *value != spec.of.zero());
        require(is_given, spec.field, &format!("`{}` is missing or empty", spec.field))?;
    }
    match kind {
        Kind::Pool => {
            let is_coded = !fields.text(Field::Erasure).is_empty();
            let has_copies = fields.get(Field::Copies).is_some();
            require(!(is_coded && has_copies), Field::Copies, "a pool has either `copies` or `erasure`")?;
            let may_compress = is_coded || fields.text(Field::Compression) == "none";
            require(may_compress, Field::Compression, "only an erasure-coded pool can be compressed")?;
            let pgs = fields.number(Field::Pgs);
            let is_valid = pgs == 0 || (pgs.is_power_of_two() && pgs <= u64::from(MAX_PGS_PER_POOL));
            require(is_valid, Field::Pgs, &format!("`pgs` must be 0, or a power of two up to {MAX_PGS_PER_POOL}"))
        }
        Kind::Target => {
            let is_reachable =
                !fields.text(Field::Url).starts_with("s3://") || !fields.text(Field::Endpoint).is_empty();
            require(is_reachable, Field::Url, "a bucket needs `endpoint`, the address of its S3 server")?;
            let has_workers = fields.get(Field::Workers).is_none() || !fields.texts(Field::Workers).is_empty();
            require(has_workers, Field::Workers, "`workers` needs at least one client")
        }
        Kind::Schedule => settle_calendar(fields),
        Kind::Backup => {
            let keeps = RETENTION.iter().any(|rule| fields.number(*rule) > 0);
            require(keeps, Field::KeepLast, "give `keep_last`, `keep_daily`, `keep_weekly` or `keep_monthly`")
        }
        Kind::Volume => require(!fields.text(Field::Pool).is_empty(), Field::Pool, "`pool` is empty"),
        Kind::Email => {
            let is_paired = fields.text(Field::User).is_empty() == fields.text(Field::Password).is_empty();
            require(is_paired, Field::User, "give both `user` and `password`, or neither")
        }
        Kind::Setting | Kind::Project | Kind::User | Kind::Client | Kind::Mapping | Kind::Webhook => Ok(()),
    }
}

fn settle_calendar(fields: &mut Fields) -> Result<(), (Field, String)> {
    let [at, on, zone] = [Field::At, Field::On, Field::TimeZone].map(|field| fields.text(field));
    if [at, on, zone] == [""; 3] {
        return Ok(());
    }
    // Each part is parsed alone first, so that the error has its line.
    Calendar::parse(at, "", "").map_err(|why| (Field::At, why))?;
    Calendar::parse("", on, "").map_err(|why| (Field::On, why))?;
    let calendar = Calendar::parse(at, on, zone).map_err(|why| (Field::TimeZone, why))?;
    calendar.check_interval(fields.count(Field::Every)).map_err(|why| (Field::Every, why))?;
    fields.set(Field::At, calendar.at());
    fields.set(Field::On, calendar.on());
    fields.set(Field::TimeZone, calendar.time_zone);
    Ok(())
}
