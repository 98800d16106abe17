//! Converts the streams of calls to the types of [`Runtime`](crate::Runtime).

use std::io;
use std::sync::Weak;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::call::{Call, Caller};
use super::protocol::{Frame, PullMessage, Request};
use crate::runtime::{Container, Exec, ExecInput, ExecOutput, Output, Pull};
use crate::task::spawn_boxed;
use crate::watch::{Change, Watch, WatchHub};
use crate::{ContainerName, NodeAddr, Result};

const CHANNEL_CAPACITY: usize = 16;

const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) fn receive_output(call: Call) -> BoxStream<'static, Result<Output>> {
    let chunks = stream::try_unfold(call, |mut call| async {
        Ok(match call.0.frame().await? {
            Frame::Output(output) => Some((output, call)),
            _ => None,
        })
    });
    chunks.boxed()
}

pub(crate) fn to_channel(mut chunks: BoxStream<'static, Result<Output>>) -> mpsc::Receiver<Output> {
    let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
    spawn_boxed(async move {
        let forward = async {
            while let Some(Ok(chunk)) = chunks.next().await
                && sender.send(chunk).await.is_ok()
            {}
        };
        tokio::select! {
            () = forward => {}
            () = sender.closed() => {}
        }
    });
    receiver
}

pub(crate) fn receive_pull((mut reader, writer): Call) -> Pull {
    Pull::spawn(|reporter| async move {
        let _writer = writer;
        loop {
            match reader.message().await? {
                PullMessage::Layer(progress) => reporter.report(progress),
                PullMessage::Result(result) => return Ok(result?),
            }
        }
    })
}

pub(crate) fn relay_exec((mut reader, mut writer): Call) -> Exec {
    let (input, mut inputs) = mpsc::channel(CHANNEL_CAPACITY);
    let (outputs, output) = mpsc::channel(CHANNEL_CAPACITY);
    spawn_boxed(async move {
        let send = async {
            while let Some(input) = inputs.recv().await {
                let frame = match input {
                    ExecInput::Data(bytes) => Frame::Input(bytes),
                    ExecInput::Resize(columns, rows) => Frame::json(&(columns, rows))?,
                };
                frame.write(&mut writer).await?;
            }
            Frame::End.write(&mut writer).await?;
            outputs.closed().await;
            io::Result::Ok(())
        };
        let receive = async {
            while let Ok(frame) = reader.frame().await {
                // The command continues while the caller has one of the channels.
                let Frame::Output(chunk) = frame else {
                    if let Ok(code) = frame.decode() {
                        let _ = outputs.send(ExecOutput::Exited(code)).await;
                    }
                    return;
                };
                let _ = outputs.send(ExecOutput::Output(chunk)).await;
            }
        };
        tokio::select! {
            () = receive => {}
            // After a failure to send, the remaining output can still arrive.
            Ok(()) = send => {}
        }
    });
    Exec::new(input, output)
}

pub(crate) async fn receive_watch(
    caller: Weak<Caller>,
    node: NodeAddr,
    mut call: Call,
) -> Result<Watch<ContainerName, Container>> {
    let hub = WatchHub::new();
    hub.apply(call.0.message().await?);
    let watch = hub.watch();
    Ok(watch.fed_by(async move {
        let mut apply = |change| hub.apply(change);
        receive_changes(call, &mut apply).await;
        follow_changes(caller, node, Request::Watch, apply).await;
        hub.close();
    }))
}

/// Passes on the changes of a watch until its connection is lost, and then [`Change::Stale`].
async fn receive_changes<V: DeserializeOwned>(
    (mut reader, _writer): Call,
    apply: &mut impl FnMut(Change<ContainerName, V>),
) {
    while let Ok(change) = reader.message().await {
        apply(change);
    }
    apply(Change::Stale);
}

/// Watches another node until this one is dropped. Connects again after each failure, which it reports as [`Change::Stale`].
pub(crate) async fn follow_changes<V: DeserializeOwned>(
    caller: Weak<Caller>,
    node: NodeAddr,
    request: Request,
    mut apply: impl FnMut(Change<ContainerName, V>),
) {
    while let Some(caller) = caller.upgrade() {
        let call = caller.open_stream(node, &request).await;
        drop(caller);
        match call {
            Ok(call) => {
                apply(Change::Fresh);
                receive_changes(call, &mut apply).await;
            }
            Err(_) => apply(Change::Stale),
        }
        sleep(RECONNECT_INTERVAL).await;
    }
}
