//! A TCP relay: an address that can move, and a link that can go silent.

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
};

pub(crate) struct Relay {
    pub(crate) port: u16,
    target: watch::Sender<u16>,
    /// The port to which nothing gets through.
    silent: watch::Sender<Option<u16>>,
    /// Changes when open connections are to follow the target.
    switches: watch::Sender<u16>,
    _task: JoinSet<()>,
}

impl Relay {
    /// A relay to a local port.
    pub(crate) async fn to(target: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (target, silent) = (watch::Sender::new(target), watch::Sender::new(None));
        let (targets, silences, mut task) =
            (target.subscribe(), silent.subscribe(), JoinSet::new());
        let (switches, mut switched) = watch::channel(0);
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                let target = *targets.borrow();
                switched.mark_unchanged();
                connections.spawn(forward(client, target, silences.clone(), switched.clone()));
                while connections.try_join_next().is_some() {}
            }
        });
        Self { port, target, silent, switches, _task: task }
    }

    pub(crate) fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Leads new connections to another port. Open ones stay where they are, as they do when a DNS record changes.
    pub(crate) fn point_to(&self, target: u16) {
        self.target.send_replace(target);
    }

    /// Leads all connections to another port, and keeps them open, as a proxy that speaks the protocol can.
    pub(crate) fn switch_to(&self, target: u16) {
        self.point_to(target);
        self.switches.send_replace(target);
    }

    /// Stops forwarding to the present target, without closing anything.
    pub(crate) fn cut(&self) {
        self.silent.send_replace(Some(*self.target.borrow()));
    }

    /// Ends a cut. The connections that it has affected are closed, and what they carried is lost.
    pub(crate) fn heal(&self) {
        self.silent.send_replace(None);
    }
}

async fn forward(
    mut client: TcpStream,
    mut target: u16,
    mut silent: watch::Receiver<Option<u16>>,
    mut switched: watch::Receiver<u16>,
) {
    loop {
        let Ok(mut server) = TcpStream::connect(("127.0.0.1", target)).await else { return };
        let _ = (client.set_nodelay(true), server.set_nodelay(true));
        tokio::select! {
            biased;
            _ = silent.wait_for(|port| *port == Some(target)) => break,
            Ok(()) = switched.changed() => {}
            _ = copy_bidirectional(&mut client, &mut server) => return,
        }
        target = *switched.borrow();
    }
    let _ = silent.wait_for(|port| *port != Some(target)).await;
}
