//! A program that has a `kube::Client`, and elects its leader over that client.
//!
//! Your program only needs tenure's feature `kubernetes`. This repository only compiles kube on request:
//!
//! ```sh
//! cargo run --features kubeconfig --example kube
//! ```

#[cfg(feature = "kubeconfig")]
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let kube = kube::Client::try_default().await?;
    let namespace = kube.default_namespace().to_owned();
    let store = tenure::store::Kubernetes::over(namespace, move |request| {
        let kube = kube.clone();
        async move { kube.send(request.map(Into::into)).await }
    })?;
    let client = tenure::Client::new(store);

    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let leading = client.leader("controller").start(async move |term| {
        println!("leading with fence {}", term.fence());
        term.ending().await;
        Ok::<_, tenure::WorkError>(())
    })?;

    // Kubernetes ends a pod with TERM. After `stop`, a standby need not wait for the Lease to expire.
    terminate.recv().await;
    leading.stop().await?;
    client.close().await;
    Ok(())
}

#[cfg(not(feature = "kubeconfig"))]
fn main() -> Result<(), &'static str> {
    Err("this example needs kube: build it with `--features kubeconfig`")
}
