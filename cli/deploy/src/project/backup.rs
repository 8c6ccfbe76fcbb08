//! Reads a service's `x-backup`, and has the commands for the databases that it can name. This module
//! performs no I/O.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};
use cli_common::{json::fields, output};
use cli_protocol::projects::release::{ALL_MOUNTS, BackupMethod, DumpCommands};
use overlay_api::services::deployment::is_within;
use serde::Deserialize as _;
use serde_json::Value;

const FORMAT: &str = "write `postgres`, `mariadb`, `redis` or `skip`. Or give the path of a mount in the \
    container one of those words, `live`, or the two strings `dump` and `restore`, as in \
    `x-backup: {/uploads: live}`. See `cli help volumes`";

struct Database {
    /// The word in `x-backup`.
    word: &'static str,
    /// The last components of the names of its official image, and of those that are built on that one.
    images: &'static [&'static str],
    /// The directory in which those images keep the data.
    directory: &'static str,
    dump: &'static str,
    restore: &'static str,
}

const POSTGRES: Database = Database {
    word: "postgres",
    images: &["postgres", "postgis", "pgvector", "pgvecto-rs"],
    directory: "/var/lib/postgresql/data",
    dump: r#"user=${POSTGRES_USER:-${POSTGRES_USER_FILE:+$(cat "$POSTGRES_USER_FILE")}}
pg_dumpall --clean --if-exists -U "${user:-postgres}""#,
    // The image and its init scripts have created some roles already.
    restore: r#"user=${POSTGRES_USER:-${POSTGRES_USER_FILE:+$(cat "$POSTGRES_USER_FILE")}}
sed -E '1,/^-- Databases/{
  /^DROP ROLE IF EXISTS /d
  s/^CREATE ROLE .*;$/DO $r$BEGIN & EXCEPTION WHEN duplicate_object THEN END$r$;/
}' | psql -v ON_ERROR_STOP=1 -U "${user:-postgres}" postgres"#,
};

const MARIADB: Database = Database {
    word: "mariadb",
    images: &["mariadb"],
    directory: "/var/lib/mysql",
    // The image creates the two omitted accounts, with its own passwords.
    dump: r#"export MYSQL_PWD="${MARIADB_ROOT_PASSWORD:-${MYSQL_ROOT_PASSWORD:-$(cat "${MARIADB_ROOT_PASSWORD_FILE:-${MYSQL_ROOT_PASSWORD_FILE:-/dev/null}}")}}"
mariadb-dump -u root --all-databases --ignore-database=mysql \
  --single-transaction --routines --events --dump-history --max-allowed-packet=1G
mariadb-dump -u root --system=users --insert-ignore | sed -E '/`(root|healthcheck)`@/d'"#,
    // The statement for a row can be twice as long as that row.
    restore: r#"export MYSQL_PWD="${MARIADB_ROOT_PASSWORD:-${MYSQL_ROOT_PASSWORD:-$(cat "${MARIADB_ROOT_PASSWORD_FILE:-${MYSQL_ROOT_PASSWORD_FILE:-/dev/null}}")}}"
mariadb -u root -e 'set global max_allowed_packet = 1073741824' </dev/null
mariadb -u root --max-allowed-packet=1G"#,
};

const REDIS: Database = Database {
    word: "redis",
    images: &["redis"],
    directory: "/data",
    dump: "redis-cli --rdb -",
    // A running Redis reads a dump only from another server.
    restore: r#"cat >/tmp/dump.rdb
modules=$(redis-cli --raw module list | sed -n 's/.*[.]so$/--loadmodule &/p')
redis-server --dir /tmp --bind 127.0.0.1 --port 6380 $modules &
redis-cli -e replicaof 127.0.0.1 6380
until redis-cli info replication | grep link_status:up; do kill -0 $!; sleep 1; done
redis-cli -e replicaof no one
kill $!; wait; rm /tmp/dump.rdb
while redis-cli info persistence | grep -E "aof_rewrite_(in_progress|scheduled):1"; do sleep 1; done"#,
};

const DATABASES: [Database; 3] = [POSTGRES, MARIADB, REDIS];

impl Database {
    fn named(word: &Value) -> Option<Self> {
        DATABASES.into_iter().find(|database| *word == database.word)
    }

    fn method(&self) -> BackupMethod {
        let (dump, restore) = (self.dump.to_owned(), self.restore.to_owned());
        BackupMethod::Dump(DumpCommands { dump, restore, in_place: false })
    }
}

/// Returns the word for a service with this image, if it is a database whose data is in the mount at
/// `target`.
pub(crate) fn word_for(image: &str, target: &str) -> Option<&'static str> {
    let name = image.split('@').next()?.rsplit('/').next()?.split(':').next()?;
    let database = DATABASES.into_iter().find(|database| database.images.contains(&name))?;
    is_within(database.directory, target).then_some(database.word)
}

/// Returns the methods by the targets of their mounts. The Compose file declares mounts at the `targets`.
pub(super) fn read(setting: &Value, targets: &[&str]) -> Result<BTreeMap<String, BackupMethod>> {
    if let Some(database) = Database::named(setting) {
        // Since version 18, PostgreSQL's mount is the parent directory. Without one, the image brings a
        // volume.
        let declared = targets.iter().map(|target| target.trim_end_matches('/'));
        let innermost = declared.filter(|target| is_within(database.directory, target)).max();
        return Ok([(innermost.unwrap_or(database.directory).to_owned(), database.method())].into());
    }
    if *setting == "skip" {
        return Ok([(ALL_MOUNTS.to_owned(), BackupMethod::Skip)].into());
    }
    if !setting.is_null() && !setting.is_object() {
        bail!("its x-backup is invalid: {FORMAT}");
    }

    let mut methods = BTreeMap::new();
    for (target, entry) in fields(setting) {
        // The entry itself is left out, because a command may contain a secret.
        let method = method(entry).filter(|_| target.starts_with('/'));
        let method = method
            .with_context(|| format!("its x-backup for {} is invalid: {FORMAT}", output::name(target)))?;
        methods.insert(target.trim_end_matches('/').to_owned(), method);
    }
    Ok(methods)
}

fn method(entry: &Value) -> Option<BackupMethod> {
    match entry.as_str() {
        Some("live") => Some(BackupMethod::Live),
        Some("skip") => Some(BackupMethod::Skip),
        Some(_) => Database::named(entry).map(|database| database.method()),
        None => {
            let commands = DumpCommands::deserialize(entry).ok()?;
            let is_complete = !commands.dump.trim().is_empty() && !commands.restore.trim().is_empty();
            (entry.is_object() && is_complete).then_some(BackupMethod::Dump(commands))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_backup_method_is_refused_without_showing_its_commands() {
        for setting in [
            json!("live"),
            json!(["/data"]),
            json!({"data": "live"}),
            json!({"/data": "Live"}),
            json!({"/data": null}),
            json!("mysql"),
            json!({"*": "skip"}),
            json!({"/data": ["hunter2", "hunter2"]}),
            json!({"dump": "hunter2", "restore": "hunter2"}),
            json!({"/data": {"dump": "hunter2"}}),
            json!({"/data": {"dump": "hunter2", "restore": " "}}),
            json!({"/data": {"dump": ["hunter2"], "restore": "a"}}),
            json!({"/data": {"dump": "hunter2", "restore": "a", "user": "root"}}),
        ] {
            let error = read(&setting, &[]).err().map_or_default(|error| error.to_string());
            assert!(error.contains("is invalid: write") && !error.contains("hunter2"), "{setting}: {error}");
        }
    }

    #[test]
    fn database_gets_its_dump_at_the_mount_that_has_its_data() -> Result<()> {
        for (word, targets, expected) in [
            ("postgres", &["/docker-entrypoint-initdb.d"][..], "/var/lib/postgresql/data"),
            ("postgres", &["/var/lib/postgresql/"], "/var/lib/postgresql"),
            ("postgres", &["/var/lib/postgresql/data", "/var/lib/postgresql"], "/var/lib/postgresql/data"),
            ("mariadb", &["/var/lib/mysql", "/var/lib/mysql-files"], "/var/lib/mysql"),
            ("redis", &[], "/data"),
        ] {
            assert_eq!(read(&json!(word), targets)?, read(&json!({expected: word}), &[])?, "{targets:?}");
        }
        Ok(())
    }

    #[test]
    fn only_a_databases_own_image_and_directory_have_a_word() {
        for (image, target, word) in [
            ("postgres:18", "/var/lib/postgresql", Some("postgres")),
            ("ghcr.io/immich-app/postgres:14@sha256:0a", "/var/lib/postgresql/data", Some("postgres")),
            ("localhost:5000/redis", "/data", Some("redis")),
            ("mariadb:11", "/backups", None),
            ("redis/redisinsight", "/data", None),
        ] {
            assert_eq!(word_for(image, target), word, "{image}");
        }
    }
}
