//! An HTTP/1.1 server for tests, whose responses and reading speed a closure decides.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

#[derive(Clone, Debug)]
pub(crate) struct Request {
    /// The request line and the headers.
    pub(crate) head: Vec<String>,
    pub(crate) body: String,
    /// Numbers the connections in the order in which they were accepted.
    pub(crate) connection: usize,
}

pub(crate) enum Reply {
    Status(u16, String),
    Disconnect,
    /// Leaves the connection open without a response.
    Silence,
}

pub(crate) struct MockServer {
    pub(crate) address: SocketAddr,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl MockServer {
    /// `reply` receives each request, and all earlier ones.
    pub(crate) fn start(reply: impl Fn(&Request, &[Request]) -> Reply + Send + Sync + 'static) -> Self {
        Self::with_read_delay(Duration::ZERO, reply)
    }

    /// Starts a server that waits for `delay` before it reads each 16 KiB of a body.
    pub(crate) fn with_read_delay(
        delay: Duration,
        reply: impl Fn(&Request, &[Request]) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        // With a small buffer, the kernel acknowledges little more than the server has read.
        socket2::SockRef::from(&listener).set_recv_buffer_size(32 << 10).unwrap();
        let server = Self { address: listener.local_addr().unwrap(), requests: Arc::default() };
        let requests = server.requests.clone();
        let serve = Arc::new(move |connection, stream: TcpStream| {
            let mut reader = BufReader::new(&stream);
            while let Some(request) = read_request(&mut reader, connection, delay) {
                let mut requests = requests.lock().unwrap();
                let reply = reply(&request, &requests);
                requests.push(request);
                drop(requests);
                match reply {
                    Reply::Status(status, body) => {
                        let response = format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}", body.len());
                        drop((&stream).write_all(response.as_bytes()));
                    }
                    Reply::Disconnect => return,
                    Reply::Silence => {}
                }
            }
        });
        thread::spawn(move || {
            for (connection, stream) in listener.incoming().flatten().enumerate() {
                let serve = serve.clone();
                thread::spawn(move || serve(connection, stream));
            }
        });
        server
    }

    /// The complete requests so far.
    pub(crate) fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap().clone()
    }
}

fn read_request(reader: &mut impl BufRead, connection: usize, delay: Duration) -> Option<Request> {
    let head: Vec<_> = reader.lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: "))?.parse().ok()?;
    let mut body = vec![0; length];
    for part in body.chunks_mut(16 << 10) {
        thread::sleep(delay);
        Read::read_exact(reader, part).ok()?;
    }
    Some(Request { head, body: String::from_utf8(body).ok()?, connection })
}
