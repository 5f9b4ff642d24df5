//! Tests the reactor with real sockets and timers.

use std::io::Write;
use std::os::unix::net::UnixStream;

use smol::future::{or, poll_once, yield_now};
use smol::io::AsyncReadExt;

use super::*;

const SHORT: Duration = Duration::from_millis(20);

/// Panics if `future` is not woken in time. The timer is async-io's, and is polled first.
async fn promptly<T>(future: impl Future<Output = T>) -> T {
    let timeout = async {
        Timer::after(Duration::from_secs(20)).await;
        panic!("the future was not woken");
    };
    or(timeout, future).await
}

fn pair() -> (Socket<UnixStream>, UnixStream) {
    let (near, far) = UnixStream::pair().unwrap();
    (Socket::new(Async::new(near).unwrap()), far)
}

/// Reads a byte that is sent only after the read has started to wait.
async fn read_late_byte(socket: &mut Socket<UnixStream>, mut far: &UnixStream) {
    let mut byte = [0];
    let send = async {
        far.write_all(&[7]).unwrap();
        pending().await
    };
    promptly(or(socket.read_exact(&mut byte), send)).await.unwrap();
    assert_eq!(byte, [7]);
}

#[test]
fn sleep_lasts_until_its_deadline_with_and_without_a_reactor() {
    let timed = async || {
        let started = Instant::now();
        promptly(or(sleep(Duration::MAX), or(sleep(SHORT * 9_000), sleep(SHORT)))).await;
        assert!(started.elapsed() >= SHORT);
    };
    block_on(timed());
    smol::future::block_on(timed());
}

#[test]
fn a_dropped_timer_or_socket_leaves_the_reactor() {
    block_on(async {
        let reactor = current().unwrap();
        let waiting = || (reactor.timers.lock().len(), reactor.readers.lock().len());
        let (mut socket, _far) = pair();
        let mut timer = Box::pin(sleep(SHORT * 9_000));
        for _ in 0..2 {
            assert!(poll_once(&mut timer).await.is_none());
            assert!(poll_once(socket.read(&mut [0])).await.is_none());
        }
        assert_eq!(waiting(), (1, 1));
        drop((timer, socket));
        assert_eq!(waiting(), (0, 0));
    });
}

#[test]
fn a_socket_moves_between_reactors_and_async_io() {
    let (mut socket, far) = pair();
    block_on(async {
        read_late_byte(&mut socket, &far).await;
        read_late_byte(&mut socket, &far).await;
    });
    block_on(read_late_byte(&mut socket, &far));
    smol::future::block_on(read_late_byte(&mut socket, &far));
    block_on(read_late_byte(&mut socket, &far));
}

#[test]
fn no_wake_up_from_another_thread_is_lost() {
    let (request_tx, requests) = async_channel::bounded(1);
    let (response_tx, responses) = async_channel::bounded(1);
    let echo = std::thread::spawn(move || {
        while let Ok(number) = requests.recv_blocking() {
            response_tx.send_blocking(number).unwrap();
        }
    });
    block_on(async {
        for number in 0..1_000 {
            request_tx.try_send(number).unwrap();
            let response = async { responses.recv().await.ok() };
            let timeout = async {
                sleep(Duration::from_secs(20)).await;
                None
            };
            assert_eq!(or(timeout, response).await, Some(number));
        }
    });
    drop(request_tx);
    echo.join().unwrap();
}

#[test]
fn a_future_that_keeps_yielding_does_not_starve_a_socket() {
    let (mut socket, far) = pair();
    let executor = smol::LocalExecutor::new();
    let reader = executor.spawn(async move { read_late_byte(&mut socket, &far).await });
    block_on(promptly(async {
        while !reader.is_finished() {
            executor.try_tick();
            yield_now().await;
        }
    }));
}
