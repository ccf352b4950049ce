//! Tests the timeouts and retries of the store's client through a proxy that slows its uploads and counts their bytes.

use heddle_store::{StoreClient, StoreError};
use heddle_tests::stores::Stores;
use heddle_tests::{new_id, pages, until};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tonic::Status;

const BYTES_PER_SECOND: f64 = 100_000.0;
const PAGES: usize = 200;
/// The compressed size of the pages. Sending them takes longer than the client's retry timeout.
const DATA_BYTES: usize = PAGES * 2048;
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a client that reaches the replica at `port` through the proxy, and the number of bytes that it sends.
async fn slow_client(port: u16) -> (StoreClient, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = StoreClient::new(vec![format!("http://{}", listener.local_addr().unwrap())]);
    let sent = Arc::new(AtomicUsize::new(0));
    let counter = sent.clone();
    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            tokio::spawn(forward(connection, port, counter.clone()));
        }
    });
    (client.with_retry_timeout(RETRY_TIMEOUT), sent)
}

async fn forward(client: TcpStream, port: u16, sent: Arc<AtomicUsize>) -> std::io::Result<()> {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = TcpStream::connect(("127.0.0.1", port)).await?.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
    let mut buffer = [0; 4096];
    while let bytes @ 1.. = from_client.read(&mut buffer).await? {
        sent.fetch_add(bytes, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND)).await;
        to_server.write_all(&buffer[..bytes]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_outlasts_its_timeout_while_it_progresses() {
    let stores = Stores::new(1);
    stores.client().put_blocks(new_id(), pages(1, 1)).await.unwrap();
    let (client, sent) = slow_client(stores.ports[0]).await;
    client.put_blocks(new_id(), pages(2, PAGES)).await.unwrap();
    assert_eq!(sent.load(Ordering::Relaxed) / DATA_BYTES, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_data_is_sent_without_a_leader() {
    let mut stores = Stores::new(2);
    let direct = stores.client();
    direct.put_blocks(new_id(), pages(1, 1)).await.unwrap();
    stores.kill(2);
    until("the loss of all leaders", async || {
        direct.replicas().await[0].shards.iter().all(|shard| shard.leader == 0).then_some(())
    })
    .await;
    let (client, sent) = slow_client(stores.ports[0]).await;
    assert!(matches!(client.put_blocks(new_id(), pages(2, PAGES)).await, Err(StoreError::Unavailable(_))));
    assert!(sent.load(Ordering::Relaxed) < DATA_BYTES / 10, "{sent:?}");
}

#[tokio::test]
async fn overloaded_connection_is_not_a_full_disk() {
    /// An empty HTTP/2 frame `SETTINGS`, and `GOAWAY` with the code `ENHANCE_YOUR_CALM`.
    const FRAMES: &[u8] = b"\0\0\0\x04\0\0\0\0\0\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\x0b";
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let mut client = StoreClient::new(vec![url.clone()]).at(&url).unwrap();
    let request = heddle_proto::v1::GetRequest { recording: "the request".into() };
    let refusing = async {
        let (mut connection, _) = listener.accept().await.unwrap();
        let mut received = vec![];
        while !String::from_utf8_lossy(&received).contains("the request") {
            assert_ne!(connection.read_buf(&mut received).await.unwrap(), 0);
        }
        connection.write_all(FRAMES).await.unwrap();
        connection
    };
    let (answer, _connection) = tokio::join!(client.get(request), refusing);
    let status = answer.unwrap_err();
    assert_eq!(status.code(), tonic::Code::ResourceExhausted);
    assert!(matches!(status.into(), StoreError::Unavailable(_)));
    assert!(matches!(Status::resource_exhausted("full").into(), StoreError::Full(_)));
}
