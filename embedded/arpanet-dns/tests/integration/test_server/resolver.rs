//! An upstream resolver whose behavior is set by the test.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{RData, Record};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;

/// Returns the datagrams that are sent in response to a query.
type Behavior = Arc<dyn Fn(&Message) -> Vec<Vec<u8>> + Send + Sync>;

/// A resolver over UDP and TCP on one port. It stops when it is dropped.
pub struct Resolver {
    pub at: SocketAddr,
    asked: Arc<AtomicUsize>,
    _tasks: JoinSet<()>,
}

impl Resolver {
    pub async fn new(behavior: impl Fn(&Message) -> Vec<Vec<u8>> + Send + Sync + 'static) -> Self {
        let behavior: Behavior = Arc::new(behavior);
        let (udp, tcp) = super::sockets();
        udp.set_nonblocking(true).unwrap();
        tcp.set_nonblocking(true).unwrap();
        let at = udp.local_addr().unwrap();
        let asked = Arc::new(AtomicUsize::new(0));
        let mut tasks = JoinSet::new();
        let udp = UdpSocket::from_std(udp).unwrap();
        let tcp = TcpListener::from_std(tcp).unwrap();
        tasks.spawn(datagrams(udp, Arc::clone(&asked), Arc::clone(&behavior)));
        tasks.spawn(streams(tcp, Arc::clone(&asked), behavior));
        Self {
            at,
            asked,
            _tasks: tasks,
        }
    }

    /// Starts a resolver that never responds.
    pub async fn silent() -> Self {
        Self::new(|_| Vec::new()).await
    }

    /// Starts a resolver that returns this address for all names.
    pub async fn knowing(ip: Ipv4Addr) -> Self {
        Self::new(move |question| vec![addresses(question, ip, 1)]).await
    }

    /// Starts a resolver that always returns this error code.
    pub async fn failing(code: ResponseCode) -> Self {
        Self::new(move |question| vec![failure(question, code)]).await
    }

    /// Returns the number of received queries.
    pub fn asked(&self) -> usize {
        self.asked.load(Ordering::SeqCst)
    }
}

async fn datagrams(socket: UdpSocket, asked: Arc<AtomicUsize>, behavior: Behavior) {
    let mut buffer = [0; 4096];
    loop {
        let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
        asked.fetch_add(1, Ordering::SeqCst);
        for answer in behavior(&Message::from_vec(&buffer[..length]).unwrap()) {
            socket.send_to(&answer, from).await.unwrap();
        }
    }
}

async fn streams(listener: TcpListener, asked: Arc<AtomicUsize>, behavior: Behavior) {
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        let length = stream.read_u16().await.unwrap();
        let mut question = vec![0; usize::from(length)];
        stream.read_exact(&mut question).await.unwrap();
        asked.fetch_add(1, Ordering::SeqCst);
        for answer in behavior(&Message::from_vec(&question).unwrap()) {
            stream
                .write_u16(answer.len().try_into().unwrap())
                .await
                .unwrap();
            stream.write_all(&answer).await.unwrap();
        }
    }
}

/// Creates a response with `count` consecutive addresses.
pub fn addresses(question: &Message, ip: Ipv4Addr, count: u8) -> Vec<u8> {
    let mut answer = Message::response(question.metadata.id, question.metadata.op_code);
    answer.queries.clone_from(&question.queries);
    for one in 0..count {
        let [a, b, c, d] = ip.octets();
        let name = question.queries[0].name().clone();
        let data = RData::A(A::new(a, b, c, d + one));
        answer.answers.push(Record::from_rdata(name, 60, data));
    }
    answer.to_vec().unwrap()
}

pub fn failure(question: &Message, code: ResponseCode) -> Vec<u8> {
    let mut answer = Message::response(question.metadata.id, question.metadata.op_code);
    answer.queries.clone_from(&question.queries);
    answer.metadata.response_code = code;
    answer.to_vec().unwrap()
}
