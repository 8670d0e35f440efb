//! Random files, applied one after the other, and interrupted after each step.

use std::fmt::Write as _;

use super::{
    super::{export::export, model::Cluster, parse::parse, plan::plan, schema::Op},
    prune_all,
    simulator::{apply, new_cluster},
    steps, try_plan,
};

const SEEDS: u64 = 5;
const FILES_PER_SEED: usize = 3;

/// A file that is being written. Its names come from small sets, so that two files have much in common.
struct Generator {
    text: String,
    choices: std::vec::IntoIter<u8>,
}

impl Generator {
    fn pick<T: Copy>(&mut self, options: &[T]) -> T {
        options[usize::from(self.choices.next().unwrap()) % options.len()]
    }

    /// Adds an object, with one of the alternatives that `|` separates in each line.
    fn object(&mut self, path: &str, lines: &[&str]) {
        writeln!(self.text, "[{path}]").unwrap();
        for alternatives in lines {
            let line = self.pick(&alternatives.split('|').collect::<Vec<_>>());
            writeln!(self.text, "{line}").unwrap();
        }
    }

    fn some(&mut self, names: &[&'static str]) -> Vec<&'static str> {
        names.iter().copied().filter(|_| self.pick(&[true, true, true, false])).collect()
    }

    fn file(&mut self) -> String {
        const LABELS: &str = "|labels.a = 'x'|labels = { a = 'y', b = 'z' }";
        const COPIES: &str = "copies = 1\nmin_in_sync = 1|copies = 2\nmin_in_sync = 1|copies = 3\nmin_in_sync = 2";
        self.text = "version = 1\n".to_owned();
        self.object("settings", &["|rebuild.delay_ms = '1h'"]);
        for pool in ["default", "fast"] {
            self.object(&format!("pool.{pool}"), &[COPIES, "|filling_percent = 60|filling_percent = 80", LABELS]);
        }
        let mut projects = self.some(&["shop", "bank"]);
        for project in &projects {
            self.object(&format!("project.{project}"), &["|iops = 100", "||pools = ['fast']|pools = ['default']"]);
        }
        projects.push("");
        let worker = self.pick(&["sdc1", "app"]);
        for client in ["sdc1", "app"] {
            let project = if client == worker { "" } else { self.pick(&projects) };
            self.object(&format!("client.{client}"), &[&format!("project = '{project}'"), LABELS]);
        }
        for user in self.some(&["alice"]) {
            let project = format!("project = '{}'", self.pick(&projects));
            let keys = ["role = 'monitor'|role = 'operator'", "|disabled = true", "password = 'env:P'", &project];
            self.object(&format!("user.{user}"), &keys);
        }
        let targets = self.some(&["nas"]);
        for target in &targets {
            let keys = ["url = '/nas'", &format!("workers = ['{worker}']"), "|verify_every = '1w'"];
            self.object(&format!("backup_target.{target}"), &keys);
        }
        let mut schedules = vec![("", "")];
        for schedule in self.some(&["hourly", "daily"]) {
            let project = self.pick(&projects);
            schedules.push((schedule, project));
            let owner = format!("project = '{project}'");
            let keys = ["every = '1h'", "keep = [2]|keep = [3, 1]", "|at = '1:00'", "|paused = true", &owner];
            self.object(&format!("schedule.{schedule}"), &keys);
            for target in self.some(&targets) {
                let keys = ["keep_last = 1|keep_daily = 2", "|every = '30min'|every = '1d'"];
                self.object(&format!("schedule.{schedule}.backup.{target}"), &keys);
            }
        }
        for volume in self.some(&["db", "wal", "web"]) {
            let (schedule, owner) = self.pick(&schedules);
            let project = if owner.is_empty() { self.pick(&projects) } else { owner };
            let limit = self.pick(&["rw", "rw", "ro"]);
            let pool = if volume == "db" { "fast" } else { "default" };
            let fixed =
                format!("pool = '{pool}'\nproject = '{project}'\nschedule = '{schedule}'\naccess_limit = '{limit}'");
            let keys = [&fixed, "size = '1G'|size = '100MB'", "|iops = 7", "|bandwidth = '1MB/s'", LABELS];
            self.object(&format!("volume.{volume}"), &keys);
            for client in self.some(&["sdc1", "app"]) {
                let keys = [&format!("access = '{limit}'|access = 'ro'"), "|iops = 0|iops = 7"];
                self.object(&format!("volume.{volume}.mapping.{client}"), &keys);
            }
        }
        for channel in self.some(&["webhook"]) {
            self.object(&format!("alerts.{channel}"), &["url = 'env:U'", "|format = 'slack'"]);
        }
        self.text.clone()
    }
}

fn converge(cluster: &mut Cluster, text: &str) {
    steps(text, cluster, &prune_all()).iter().for_each(|step| apply(cluster, step));
    assert_eq!(steps(text, cluster, &prune_all()), [], "{text}");
}

#[test]
fn any_file_follows_any_other_despite_interruptions_and_survives_an_export() {
    let mut seen = Vec::new();
    for seed in 1..=SEEDS {
        println!("seed {seed}");
        let mut generator =
            Generator { text: String::new(), choices: pflex_testing::blocks::noise(seed, 1 << 15).into_iter() };
        let mut cluster = new_cluster();
        for _ in 0..FILES_PER_SEED {
            // A project may lack the pool of one of its volumes.
            let mut files = std::iter::repeat_with(|| generator.file());
            let text = files.find(|text| try_plan(text, &new_cluster(), &prune_all()).is_ok()).unwrap();
            let mut interrupted = cluster.clone();
            converge(&mut cluster, &text);
            let file = parse(&text).unwrap();
            for step in steps(&text, &interrupted, &prune_all()) {
                apply(&mut interrupted, &step);
                seen.push(step.op);
                let mut resumed = interrupted.clone();
                plan(&file, &interrupted, &prune_all()).unwrap().iter().for_each(|step| apply(&mut resumed, step));
                assert_eq!(resumed.config, cluster.config, "{text}");
            }
            let exported = export(&cluster);
            assert_eq!(steps(&exported, &cluster, &prune_all()), [], "{exported}");
            let mut new = new_cluster();
            converge(&mut new, &exported);
            assert_eq!(export(&new), exported);
        }
    }
    for op in [Op::Delete, Op::Copies, Op::MinInSync, Op::Resize, Op::Limits, Op::AccessLimit, Op::Project] {
        assert!(seen.contains(&op), "no plan had {op:?}");
    }
}
