//! Tests the response timeout of the dashboard server.

#![allow(clippy::unwrap_used, reason = "a test may fail by a panic")]

use axum::{Router, routing::get};
use page::http::{OpenAccessWithTimeout, serve};
use std::{future::pending, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use tokio_util::sync::CancellationToken;

#[tokio::test]
async fn an_answer_may_take_as_long_as_its_door_says() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let routes = Router::new().route("/", get(pending::<&str>));
    let moment = Duration::from_millis(1);
    tokio::spawn(serve(listener, routes, OpenAccessWithTimeout(moment), CancellationToken::new()));
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {address}\r\n\r\n").as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 503") && answer.contains("this took too long"), "{answer}");
}
