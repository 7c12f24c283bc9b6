//! Clients of PostgreSQL that must notice nothing: one keeps its connection, and one connects for each query.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};

use super::manifests::DATABASE_NODE_PORT;
use super::{Database, INTERVAL, Workloads};
use crate::run::Done;

const LONGEST: Duration = Duration::from_secs(3_600);

#[derive(Debug)]
pub struct Session {
    database: Arc<Database>,
    writer: JoinHandle<Result<Done>>,
    /// Returns the errors of the connections that failed.
    visitor: JoinHandle<Vec<String>>,
    is_over: Arc<AtomicBool>,
}

impl Workloads {
    /// # Errors
    /// The database does not answer.
    pub fn begin_session(&self) -> Result<Session> {
        let database = Arc::clone(&self.database);
        database
            .run_query(DATABASE_NODE_PORT, "DROP TABLE IF EXISTS ended; CREATE TABLE session (id serial)")?;

        // psql repeats the statement until it fails, and does not connect again.
        let psql = database.prepare_client("psql", DATABASE_NODE_PORT)?.args(["-XAt", "-f", "-"]);
        let psql = psql.input("INSERT INTO session DEFAULT VALUES \\watch 0.5\n").within(LONGEST);
        let writer = std::thread::spawn(move || psql.output());

        let is_over = Arc::new(AtomicBool::new(false));
        let (stops, visited) = (Arc::clone(&is_over), Arc::downgrade(&database));
        let visitor = std::thread::spawn(move || {
            let mut errors = Vec::new();
            while let Some(database) = visited.upgrade().filter(|_| !stops.load(Ordering::Relaxed)) {
                if let Err(error) = database.run_query(DATABASE_NODE_PORT, "SELECT 1") {
                    errors.push(format!("{error:#}"));
                }
                std::thread::sleep(INTERVAL);
            }
            errors
        });
        Ok(Session { database, writer, visitor, is_over })
    }
}

impl Session {
    /// Returns the number of rows that the one connection has committed.
    ///
    /// # Errors
    /// That connection was lost, a row is missing, or a new connection failed.
    pub fn end(self) -> Result<usize> {
        self.is_over.store(true, Ordering::Relaxed);
        self.database.run_query(DATABASE_NODE_PORT, "ALTER TABLE session RENAME TO ended")?;

        let psql = self.writer.join().map_err(|_| anyhow!("the writer has panicked"))??;
        ensure!(
            psql.stderr.contains("\"session\" does not exist"),
            "the connection was lost: {}",
            psql.stderr
        );
        let committed = psql.stdout.matches("INSERT 0 1").count();
        let stored: usize =
            self.database.run_query(DATABASE_NODE_PORT, "SELECT count(*) FROM ended")?.trim().parse()?;
        ensure!(
            committed > 0 && stored == committed,
            "PostgreSQL has {stored} of {committed} committed rows"
        );

        let errors = self.visitor.join().map_err(|_| anyhow!("the visitor has panicked"))?;
        ensure!(errors.is_empty(), "{} new connections failed. The first: {}", errors.len(), errors[0]);
        Ok(committed)
    }
}
