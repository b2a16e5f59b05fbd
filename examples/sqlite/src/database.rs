//! A SQLite database as a replicated state. Each command is one SQL statement.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_node::{Batch, DiskStateMachine, Failed};
use rusqlite::functions::FunctionFlags;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error, ErrorCode, OpenFlags};

/// Functions whose result differs between nodes. Statements that need the time or a random number must contain it.
const UNSTABLE: [&str; 16] = [
    "changes",
    "current_date",
    "current_time",
    "current_timestamp",
    "date",
    "datetime",
    "julianday",
    "last_insert_rowid",
    "random",
    "randomblob",
    "sqlite_source_id",
    "sqlite_version",
    "strftime",
    "time",
    "total_changes",
    "unixepoch",
];

/// A database in a file.
pub struct Database {
    file: PathBuf,
    db: Mutex<Connection>,
    /// Whether the connection executes a statement of a client.
    is_guarded: Arc<AtomicBool>,
}

impl Database {
    /// Opens or creates the database in a folder.
    pub fn open(folder: &Path) -> Result<Self, Failed> {
        let file = folder.join("data.db");
        let mut db = Connection::open(&file)?;
        let created = db.execute_batch(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;
             CREATE TABLE IF NOT EXISTS note(key BLOB PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID",
        );
        created.map_err(|error| match error.sqlite_error_code() {
            // The node then fetches the database from the others.
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
                Failed::from(io::Error::new(io::ErrorKind::InvalidData, error))
            }
            _ => error.into(),
        })?;
        for name in UNSTABLE {
            db.create_scalar_function(
                name,
                -1,
                FunctionFlags::SQLITE_UTF8,
                move |_| -> Result<i64, Error> {
                    Err(Error::UserFunctionError(
                        format!("{name} differs between nodes; give the value").into(),
                    ))
                },
            )?;
        }
        let is_guarded = Arc::new(AtomicBool::new(false));
        let guard = is_guarded.clone();
        db.authorizer(Some(move |context: AuthContext<'_>| match guard.load(Ordering::Relaxed) {
            true => permit(context),
            false => Authorization::Allow,
        }))?;
        Ok(Self { file, db: Mutex::new(db), is_guarded })
    }

    /// The rows that a query returns, as text. Commands do not wait for it.
    pub fn query(&self, sql: &str) -> Result<Vec<String>, Error> {
        let db = self.read_only()?;
        let mut statement = db.prepare(sql)?;
        let (columns, mut rows, mut lines) = (statement.column_count(), statement.query([])?, Vec::new());
        while let Some(row) = rows.next()? {
            let text = |column| match row.get_ref(column)? {
                ValueRef::Null => Ok(String::new()),
                ValueRef::Integer(number) => Ok(number.to_string()),
                ValueRef::Real(number) => Ok(number.to_string()),
                ValueRef::Text(text) | ValueRef::Blob(text) => Ok(String::from_utf8_lossy(text).into_owned()),
            };
            lines.push((0..columns).map(text).collect::<Result<Vec<_>, Error>>()?.join("|"));
        }
        Ok(lines)
    }

    fn read_only(&self) -> Result<Connection, Error> {
        Connection::open_with_flags(&self.file, OpenFlags::SQLITE_OPEN_READ_ONLY)
    }

    fn db(&self) -> MutexGuard<'_, Connection> {
        self.db.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl DiskStateMachine for Database {
    type Command = String;
    /// The number of changed rows, or why SQLite refuses the statement.
    type Response = Result<u64, String>;
    type View = Connection;

    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed> {
        let mut db = self.db();
        let tx = db.transaction()?;
        self.is_guarded.store(true, Ordering::Relaxed);
        let metadata = batch.run(|_index, sql| execute(&tx, &sql));
        self.is_guarded.store(false, Ordering::Relaxed);
        for (key, value) in metadata? {
            match value {
                Some(value) => tx.execute("INSERT OR REPLACE INTO note VALUES(?1, ?2)", (key, value))?,
                None => tx.execute("DELETE FROM note WHERE key = ?1", (key,))?,
            };
        }
        Ok(tx.commit()?)
    }

    fn notes(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed> {
        let db = self.db();
        let mut metadata = db.prepare("SELECT key, value FROM note")?;
        let metadata = metadata.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
        Ok(metadata.collect::<Result<_, Error>>()?)
    }

    fn sync(&self) -> Result<(), Failed> {
        // A commit that waits for the disk makes all earlier ones durable too.
        let sync = "PRAGMA synchronous = FULL; PRAGMA user_version = 1; PRAGMA synchronous = NORMAL";
        Ok(self.db().execute_batch(sync)?)
    }

    fn view(&self) -> Result<Connection, Failed> {
        let db = self.read_only()?;
        // The first read determines what the transaction sees.
        db.execute_batch("BEGIN; SELECT 1 FROM note")?;
        Ok(db)
    }

    /// Writes SQL statements that create the same database, each as a JSON string.
    fn write_snapshot(db: &Connection, out: &mut dyn Write) -> Result<(), Failed> {
        let mut write = |query: &str| -> Result<(), Failed> {
            let mut statement = db.prepare(query)?;
            let mut rows = statement.query([])?;
            while let Some(row) = rows.next()? {
                serde_json::to_writer(&mut *out, row.get_ref(0)?.as_str()?)?;
            }
            Ok(())
        };
        let mut tables = db.prepare(
            "SELECT name, (SELECT wr FROM pragma_table_list WHERE name = t.name) FROM sqlite_schema t
             WHERE type = 'table' AND name <> 'note' ORDER BY name = 'sqlite_sequence', rowid",
        )?;
        let mut tables = tables.query([])?;
        while let Some(table) = tables.next()? {
            let (name, without_rowid): (String, bool) = (table.get(0)?, table.get(1)?);
            write(&match &*name {
                "sqlite_sequence" => "SELECT 'DELETE FROM sqlite_sequence'".to_owned(),
                _ => format!(
                    "SELECT sql FROM sqlite_schema WHERE type = 'table' AND name = {}",
                    quoted(&name, '\'')
                ),
            })?;
            let columns = "SELECT name FROM pragma_table_xinfo(?1) WHERE hidden = 0";
            let mut columns: Vec<String> = db
                .prepare(columns)?
                .query_map([&name], |row| Ok(quoted(&row.get::<_, String>(0)?, '"')))?
                .collect::<Result<_, Error>>()?;
            if !without_rowid {
                columns.insert(0, "_rowid_".to_owned());
            }
            let (order, table) = (if without_rowid { "1" } else { "_rowid_" }, quoted(&name, '"'));
            let insert = quoted(&format!("INSERT INTO {table}({}) VALUES(", columns.join(",")), '\'');
            let values = Vec::from_iter(columns.iter().map(|column| literal(column))).join(" || ',' || ");
            write(&format!("SELECT {insert} || {values} || ')' FROM {table} ORDER BY {order}"))?;
        }
        write("SELECT sql FROM sqlite_schema WHERE type <> 'table' AND sql IS NOT NULL ORDER BY rowid")
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed> {
        let mut db = self.db();
        db.execute_batch("PRAGMA foreign_keys = OFF")?;
        let tx = db.transaction()?;
        for sql in serde_json::Deserializer::from_reader(input).into_iter::<String>() {
            tx.execute_batch(&sql?)?;
        }
        tx.commit()?;
        Ok(db.execute_batch("PRAGMA foreign_keys = ON")?)
    }
}

/// An expression for the SQL literal of a column's value. `quote` alone would cut a text at its first NUL.
fn literal(column: &str) -> String {
    let bytes = format!("CAST({column} AS BLOB)");
    let has_nul = format!("typeof({column}) = 'text' AND instr({bytes}, x'00')");
    format!("iif({has_nul}, 'CAST(' || quote({bytes}) || ' AS TEXT)', quote({column}))")
}

/// Runs a statement. An answer of SQLite that is the same on every node is a response, and only other errors stop the node.
fn execute(db: &Connection, sql: &str) -> Result<Result<u64, String>, Failed> {
    // `INSERT OR ROLLBACK` would end the transaction of the whole batch.
    if sql.to_ascii_uppercase().contains("ROLLBACK") {
        return Ok(Err("ROLLBACK is not supported".to_owned()));
    }
    let before = db.total_changes();
    let run = || {
        let mut statement = db.prepare(sql)?;
        let mut rows = statement.query([])?;
        while rows.next()?.is_some() {}
        Ok(())
    };
    match run() {
        Ok(()) => Ok(Ok(db.total_changes() - before)),
        Err(error) => match Error::sqlite_error_code(&error) {
            None
            | Some(
                ErrorCode::Unknown
                | ErrorCode::ConstraintViolation
                | ErrorCode::TypeMismatch
                | ErrorCode::TooBig
                | ErrorCode::AuthorizationForStatementDenied,
            ) => Ok(Err(error.to_string())),
            Some(_) => Err(error.into()),
        },
    }
}

/// Refuses what would end the transaction, is not in the snapshot, or belongs to the node.
fn permit(context: AuthContext<'_>) -> Authorization {
    match context.action {
        AuthAction::Analyze { .. }
        | AuthAction::Attach { .. }
        | AuthAction::CreateTempIndex { .. }
        | AuthAction::CreateTempTable { .. }
        | AuthAction::CreateTempTrigger { .. }
        | AuthAction::CreateTempView { .. }
        | AuthAction::CreateVtable { .. }
        | AuthAction::Detach { .. }
        | AuthAction::Pragma { .. }
        | AuthAction::Savepoint { .. }
        | AuthAction::Transaction { .. } => Authorization::Deny,
        AuthAction::AlterTable { table_name, .. }
        | AuthAction::CreateIndex { table_name, .. }
        | AuthAction::CreateTrigger { table_name, .. }
        | AuthAction::Delete { table_name }
        | AuthAction::DropTable { table_name }
        | AuthAction::Insert { table_name }
        | AuthAction::Read { table_name, .. }
        | AuthAction::Update { table_name, .. }
            if matches!(table_name, "note" | "dbstat") =>
        {
            Authorization::Deny
        }
        _ => Authorization::Allow,
    }
}

/// A text in SQL.
fn quoted(text: &str, quote: char) -> String {
    format!("{quote}{}{quote}", text.replace(quote, &format!("{quote}{quote}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_can_be_replicated() {
        let statements = [
            "CREATE TABLE account(id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE, cents INT DEFAULT 0)",
            "CREATE TABLE \"it's\"(\"a \"\"b\"\"\" REAL, c BLOB, d AS (c || 'x'), PRIMARY KEY(c)) WITHOUT ROWID",
            "CREATE TABLE transfer(account REFERENCES account(id), at DEFAULT CURRENT_TIMESTAMP)",
            "CREATE VIEW rich AS SELECT name FROM account WHERE cents > 100",
            "CREATE TRIGGER welcome AFTER INSERT ON account BEGIN UPDATE account SET cents = cents + 1; END",
            "INSERT INTO account(name) VALUES('ann'), ('bob'), ('o''neill')",
            "INSERT INTO \"it's\" VALUES(0.1, x'00ff'), (1e300, 'text'), (NULL, 3)",
            "INSERT INTO transfer(account) VALUES(1)",
            "INSERT INTO transfer VALUES(1, '2026-01-01'), (3, NULL)",
            "INSERT INTO transfer VALUES(99, NULL)",
            "DELETE FROM account WHERE name = 'bob'",
            "INSERT INTO account(name) VALUES('ann')",
            "INSERT OR ROLLBACK INTO account(name) VALUES('ann')",
            "INSERT INTO account(name) VALUES('eve') RETURNING id",
            "DELETE FROM account WHERE name = 'eve'",
            "INSERT INTO account(name) VALUES('kim')",
            "UPDATE transfer SET at = rowid",
            "DELETE FROM note",
            "COMMIT",
            "PRAGMA synchronous = OFF",
            "INSERT INTO account(name) SELECT text FROM missing",
            "no SQL",
        ];
        quorate_node::check_disk_state_machine(Database::open, statements.map(str::to_owned)).unwrap();
    }

    #[test]
    fn a_literal_keeps_a_text_with_nul() {
        let db = Connection::open_in_memory().unwrap();
        for text in ["", "it's", "before\0after"] {
            let sql: String =
                db.query_row(&format!("SELECT {}", literal("?1")), [text], |row| row.get(0)).unwrap();
            assert_eq!(
                db.query_row(&format!("SELECT {sql}"), [], |row| row.get::<_, String>(0)).unwrap(),
                text
            );
        }
    }
}
