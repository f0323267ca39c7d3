//! Client support for topics: batch appends, and a reader that reconnects automatically.

use super::{APPEND, AppendQuery, Appended, Buffered, NDJSON, NewRecord, READ, ReadError, RecordLine, RecordsQuery};
use crate::{Call, Client, Error, ErrorKind, Json, Lines, Raw, Response, Route};
use std::time::{Duration, Instant};

/// How long a read may be silent before it counts as broken. The server reports progress at least every 10 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
/// The delay before a topic read reconnects after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl Client {
    /// Appends records atomically. Retries never store them twice.
    pub fn append(&self, topic: &str, records: &[NewRecord]) -> Call<AppendQuery, Raw, Json<Appended>> {
        self.post_records(topic, records)
    }

    /// Stores records in the worker's outbox, which delivers them when it can. Only on a task's app socket.
    pub fn append_buffered(&self, topic: &str, records: &[NewRecord]) -> Call<AppendQuery, Raw, Json<Buffered>> {
        self.post_records(topic, records).query(&AppendQuery { buffer: true, ..AppendQuery::default() })
    }

    fn post_records<R>(&self, topic: &str, records: &[NewRecord]) -> Call<AppendQuery, Raw, Json<R>> {
        let mut body = Vec::new();
        for record in records {
            let start = body.len();
            serde_json::to_writer(&mut body, record).expect("a record is valid JSON");
            // Raw JSON may be pretty-printed, but each record must be on one line.
            for byte in &mut body[start..] {
                if *byte == b'\n' {
                    *byte = b' ';
                }
            }
            body.push(b'\n');
        }
        let route: Route<1, AppendQuery, Raw, Json<R>> = Route::new(APPEND.spec());
        self.call(route, [topic]).header("content-type", NDJSON).bytes(body)
    }

    /// Creates a reader for a topic. No request is sent until [`Reader::next_page`] is called.
    pub fn read_topic(&self, topic: &str, query: RecordsQuery) -> Reader {
        let query = RecordsQuery { progress: true, ..query };
        Reader { client: self.clone(), topic: topic.to_owned(), query, response: None, page: Vec::new() }
    }
}

/// Reads each record of a topic once and in order. After a connection failure it retries until the client's timeout
/// expires.
#[derive(Debug)]
pub struct Reader {
    client: Client,
    topic: String,
    /// The query that resumes after the last returned page.
    query: RecordsQuery,
    response: Option<Response<Lines<RecordLine>>>,
    /// The records and gaps received since the last progress line.
    page: Vec<RecordLine>,
}

impl Reader {
    /// Returns the next records and gaps, or `None` at the end. A page may be empty. This method is cancel safe.
    ///
    /// # Errors
    /// Fails if the read is rejected or the API stays unreachable. Calling it again resumes at the same position.
    pub async fn next_page(&mut self) -> Result<Option<Vec<RecordLine>>, Error> {
        let mut failing_since = None;
        while self.query.limit != Some(0) {
            let error = match self.receive().await {
                Ok(page) => return Ok(page),
                Err(error) => error,
            };
            self.response = None;
            self.page = Vec::new();
            let timed_out = failing_since.get_or_insert_with(Instant::now).elapsed() >= self.client.timeout();
            if self.query.topic_id.is_none() || !error.is_temporary() || timed_out {
                return Err(error);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(None)
    }

    /// Returns the query that resumes after the last page, on any control node.
    pub const fn position(&self) -> &RecordsQuery {
        &self.query
    }

    /// Reads the stream up to the next progress line and returns that page. Sends the request first if no stream is
    /// open.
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
                    query.from = Some(progress.position);
                    query.topic_id = Some(progress.topic_id);
                    query.partition = None;
                    query.group = None;
                    return Ok(Some(std::mem::take(&mut self.page)));
                }
                RecordLine::Error { error: ReadError { code, message, .. } } => {
                    return Err(Error::new(ErrorKind::Api, message).with_code(code));
                }
                line => self.page.push(line),
            }
        }
        if self.query.follow || !self.page.is_empty() {
            return Err(Error::new(
                ErrorKind::Transport,
                "the API server closed the topic stream before the read was complete",
            ));
        }
        Ok(None)
    }
}
