//! Appends batches, and reads a topic across lost connections.

use super::{APPEND, AppendQuery, Appended, NDJSON, NewRecord, READ, ReadError, RecordLine, RecordsQuery};
use crate::{Call, Client, Error, ErrorKind, Json, Lines, Raw, Response};
use std::time::{Duration, Instant};

/// The server reports progress at least every 10 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

impl Client {
    /// Appends all of these records or none. Retries never store them twice.
    pub fn append(&self, topic: &str, records: &[NewRecord]) -> Call<AppendQuery, Raw, Json<Appended>> {
        let mut body = Vec::new();
        for record in records {
            let start = body.len();
            serde_json::to_writer(&mut body, record).expect("a record is valid JSON");
            // Raw JSON may be pretty-printed.
            body[start..].iter_mut().filter(|byte| **byte == b'\n').for_each(|byte| *byte = b' ');
            body.push(b'\n');
        }
        self.call(APPEND, [topic]).header("content-type", NDJSON).bytes(body)
    }

    /// Reads a topic. Nothing is sent before [`Reader::next_page`].
    pub fn read_topic(&self, topic: &str, query: RecordsQuery) -> Reader {
        let query = RecordsQuery { progress: true, ..query };
        Reader { client: self.clone(), topic: topic.to_owned(), query, response: None, page: Vec::new() }
    }
}

/// Reads each record once and in order. After a lost connection it resumes, for as long as the client's timeout.
#[derive(Debug)]
pub struct Reader {
    client: Client,
    topic: String,
    /// Resumes after the last page that was returned.
    query: RecordsQuery,
    response: Option<Response<Lines<RecordLine>>>,
    page: Vec<RecordLine>,
}

impl Reader {
    /// The next records and gaps; `None` at the end. A page may be empty. Cancel safe.
    ///
    /// # Errors
    /// When the read is refused, or the API stays unreachable. Another call resumes at the same position.
    pub async fn next_page(&mut self) -> Result<Option<Vec<RecordLine>>, Error> {
        let mut failing_since = None;
        while self.query.limit != Some(0) {
            let error = match self.receive().await {
                Ok(page) => return Ok(page),
                Err(error) => error,
            };
            (self.response, self.page) = (None, Vec::new());
            let timed_out = failing_since.get_or_insert_with(Instant::now).elapsed() >= self.client.timeout();
            if self.query.topic_id.is_none() || !error.is_temporary() || timed_out {
                return Err(error);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Ok(None)
    }

    /// The query that continues after the last page, on any control node.
    pub const fn position(&self) -> &RecordsQuery {
        &self.query
    }

    async fn receive(&mut self) -> Result<Option<Vec<RecordLine>>, Error> {
        let response = match &mut self.response {
            Some(response) => response,
            empty => {
                let response = self.client.call(READ, [&self.topic]).query(&self.query).send().await?;
                empty.insert(response.idle_timeout(IDLE_TIMEOUT))
            }
        };
        while let Some(line) = response.next().await? {
            match line {
                RecordLine::Progress { progress } => {
                    let records = self.page.iter().filter(|line| matches!(line, RecordLine::Record(_))).count();
                    let query = &mut self.query;
                    query.limit = query.limit.map(|limit| limit.saturating_sub(records as u64));
                    (query.from, query.topic_id) = (Some(progress.position), Some(progress.topic_id));
                    (query.partition, query.group) = (None, None);
                    return Ok(Some(std::mem::take(&mut self.page)));
                }
                RecordLine::Error { error: ReadError { code, message, .. } } => {
                    return Err(Error::new(ErrorKind::Api, message).with_code(code));
                }
                line => self.page.push(line),
            }
        }
        if self.query.follow || !self.page.is_empty() {
            return Err(Error::new(ErrorKind::Transport, "the API ended the stream early"));
        }
        Ok(None)
    }
}
