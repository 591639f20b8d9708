//! Tests `sqlite.rs` with `quorate-test`, which crashes replicas that run ordinary and hostile SQL.

use super::Database;
use quorate::BytesMut;
use quorate_test::{Rng, Simulation};

/// Statements that an ordinary client would send. `$n` stands for a small random number.
const ORDINARY: &[&str] = &[
    "CREATE TABLE IF NOT EXISTS notes (id INTEGER PRIMARY KEY, topic, text);
     INSERT INTO notes (topic, text) VALUES ($n, printf('%.*c', $n * 100, 'x')) RETURNING id",
    "INSERT INTO notes VALUES ($n, $n, 'fails if it exists')",
    "UPDATE notes SET topic = topic + 1 WHERE id % 7 = $n % 7",
    "DELETE FROM notes WHERE topic = $n OR topic > 60",
    "CREATE INDEX topics ON notes (topic)",
    "DROP INDEX topics",
    "CREATE TABLE t$n AS SELECT topic FROM notes ORDER BY id LIMIT 5",
    "DROP TABLE t$n",
    "ALTER TABLE t$n RENAME TO t$n",
];

/// Statements that try to make replicas diverge, stop them, or discard other clients' commands.
const HOSTILE: &[&str] = &[
    // Values and state that are local to one process.
    "INSERT INTO notes (topic) VALUES (random() % 50)",
    "SELECT datetime('now'), unixepoch()",
    "CREATE TABLE IF NOT EXISTS log (at DEFAULT CURRENT_TIMESTAMP);
     INSERT INTO log DEFAULT VALUES RETURNING at",
    "SELECT last_insert_rowid(), total_changes()",
    "SELECT file FROM pragma_database_list",
    "SELECT hex(fts3_tokenizer('simple'))",
    "CREATE TEMP TABLE scratch (a)",
    "CREATE TABLE temp.scratch (a)",
    "CREATE VIEW temp.scratch AS SELECT 1",
    "PRAGMA case_sensitive_like = ON",
    "ATTACH ':memory:' AS other",
    // After the highest row ID, SQLite picks IDs at random or reports a full disk.
    "CREATE TABLE IF NOT EXISTS high (a); REPLACE INTO high (rowid) VALUES (9223372036854775807);
     INSERT INTO high VALUES (1) RETURNING rowid",
    "CREATE TABLE IF NOT EXISTS moved (a); INSERT INTO moved VALUES (1);
     UPDATE OR REPLACE moved SET rowid = 9223372036854775807;
     INSERT INTO moved VALUES (1) RETURNING rowid",
    "CREATE TABLE IF NOT EXISTS serial (id INTEGER PRIMARY KEY AUTOINCREMENT);
     INSERT INTO serial DEFAULT VALUES; UPDATE sqlite_sequence SET seq = 9223372036854775807;
     INSERT INTO serial DEFAULT VALUES",
    // Reading the file's layout, which depends on when each replica committed.
    "SELECT max(rootpage) FROM sqlite_schema",
    "SELECT count(*) FROM sqlite_schema JOIN (SELECT $n AS rootpage) USING (rootpage)",
    "CREATE TABLE IF NOT EXISTS pages (type TEXT, name TEXT, tbl_name TEXT, page INT, sql TEXT);
     DELETE FROM pages; INSERT INTO pages SELECT * FROM sqlite_schema; SELECT max(page) FROM pages",
    "EXPLAIN SELECT * FROM t$n",
    "SELECT count(*) FROM DBSTAT",
    "SELECT * FROM pragma_page_count",
    // Reading or changing the stored position.
    "SELECT count(*) FROM QUORATE_POSITION",
    "SELECT count(*) FROM quorate_position JOIN (SELECT 1 AS id) USING (id)",
    "CREATE TABLE IF NOT EXISTS copy (id INTEGER PRIMARY KEY, position BLOB); DELETE FROM copy;
     INSERT INTO copy SELECT * FROM quorate_position; SELECT length(position) FROM copy",
    "DELETE FROM quorate_position",
    "DROP TABLE quorate_position",
    "ALTER TABLE quorate_position RENAME TO other",
    "CREATE TRIGGER refuse BEFORE INSERT ON notes BEGIN SELECT RAISE(ROLLBACK, 'no'); END",
    "UPDATE sqlite_schema SET sql = 'nonsense'",
    // Interfering with the shared transaction.
    "COMMIT",
    "END; BEGIN",
    "RELEASE client",
    "SAVEPOINT client",
    "VACUUM",
    "INSERT OR ROLLBACK INTO notes (id) VALUES ($n)",
    "INSERT OR FAIL INTO notes (id) VALUES ($n), ($n), ($n)",
    // Errors that must not be mistaken for storage failures.
    "SELECT zeroblob(2000000000)",
    "SELECT abs(-9223372036854775808), ?",
    "INSERT INTO notes (id) VALUES ('text')",
    "SELECT 1;\0 SELECT 2",
    "SELECT load_extension('absent')",
];

const QUERIES: &[&str] = &[
    "SELECT count(*), total(id * topic), total(length(text)) FROM notes",
    "SELECT id FROM notes WHERE topic > $n LIMIT 5",
    "SELECT name FROM sqlite_schema",
    "SELECT * FROM t$n",
    "DELETE FROM notes",
];

fn draw(random: &mut Rng, statements: &[&str]) -> Vec<u8> {
    let mut sql = statements[random.usize(..statements.len())].to_owned();
    while sql.contains("$n") {
        sql = sql.replacen("$n", &random.u8(..50).to_string(), 1);
    }
    sql.into()
}

fn simulation() -> Simulation {
    Simulation::durable(
        |directory| Database::open(directory.join("1.db")).map_err(std::io::Error::other),
        |random, _| {
            let statements = if random.bool() { HOSTILE } else { ORDINARY };
            draw(random, statements)
        },
        |random, _| draw(random, QUERIES),
    )
}

#[test]
fn the_database_survives_crashes_and_hostile_sql() {
    simulation().run(0..2);
}

#[test]
#[ignore = "very slow"]
fn long_the_database_survives_twenty_seeds() {
    simulation().history_commands_max(20_000).run(0..20);
}

/// The simulation would also pass if every statement were rejected, so check that they aren't.
#[test]
fn ordinary_statements_succeed() {
    let directory = tempfile::tempdir().unwrap();
    let database = Database::open(directory.path().join("1.db")).unwrap();
    let succeeds = |sql: &[u8]| {
        let mut reply = BytesMut::new();
        database.run(sql, true, &mut reply).unwrap();
        reply[0] == super::SUCCESS
    };

    let random = &mut Rng::with_seed(0);
    let mut refused = ORDINARY.to_vec();
    for _ in 0..100 {
        let succeeded: Vec<_> =
            ORDINARY.iter().filter(|sql| succeeds(&draw(random, &[sql]))).collect();
        refused.retain(|sql| !succeeded.contains(&sql));
    }
    assert_eq!(refused, [""; 0]);
}

#[test]
fn views_are_frozen_and_an_open_view_fails_a_snapshot_instead_of_blocking_commands() {
    use quorate::durable::DurableStateMachine;

    let directory = tempfile::tempdir().unwrap();
    let mut database = Database::open(directory.path().join("1.db")).unwrap();
    let mut views = Vec::new();
    for sql in ["CREATE TABLE t AS SELECT 1 AS a", "UPDATE t SET a = 2"] {
        database.run(sql.as_bytes(), true, &mut BytesMut::new()).unwrap();
        database.commit(b"position").unwrap();
        views.push(database.begin_read().unwrap());
    }
    assert!(database.snapshot().is_err());

    for (view, expected) in views.into_iter().zip(["+1\n", "+2\n"]) {
        let mut reply = BytesMut::new();
        view.run(b"SELECT a FROM t", false, &mut reply).unwrap();
        assert_eq!(reply, expected);
    }
    assert!(database.snapshot().is_ok());
}
