//! Computes the mean `Σ x / Σ w` of the members' last models over a tree. In a run that is weighted by examples, each
//! member's share replaces w.
//!
//! A member downloads its children's partial means one at a time, so its memory does not depend on their number. In a
//! custom graph, a model travels only along the graph's edges.

use crate::{
    downloads,
    host::{ActiveRun, PeerHost},
    net::ConnectionKind,
};
use gossip::{machine::NEGLIGIBLE, sum::ReductionTree};
use proto::v1::ModelRequest;
use std::collections::BTreeSet;

/// Computes the final model at the root. Also returns the total push-sum weight, and the members that were clipped.
pub(super) async fn final_mean(
    host: &PeerHost,
    active: &ActiveRun,
    tree: &ReductionTree,
) -> Result<(Vec<f32>, f64, BTreeSet<String>), String> {
    let Some(mut robust) = active.run.spec.robust_mean(active.shared.parameters()) else {
        return reduce(host, active, tree).await.map(|(mean, mass)| (mean, mass, BTreeSet::new()));
    };
    loop {
        let (mut total, mut outliers) = (0.0, BTreeSet::new());
        for member in std::iter::once(&host.name).chain(tree.0.keys()) {
            let (model, mass) = reduce(host, active, &tree.path(member)).await?;
            total += mass;
            outliers.extend((!robust.add_weighted(&model, mass)).then(|| member.clone()));
        }
        if let Some(model) = robust.finish_pass() {
            return Ok((model, total, outliers));
        }
    }
}

/// Returns the weighted mean of the models in this peer's subtree, and their total push-sum weight. A robust mean needs
/// single models, so its tree is a path and the result is the model at the end.
pub(crate) async fn reduce(
    host: &PeerHost,
    active: &ActiveRun,
    tree: &ReductionTree,
) -> Result<(Vec<f32>, f64), String> {
    let _only = active.reducing.try_lock().map_err(|_| "it is busy with another request")?;
    let children: Vec<&String> = tree.children(&host.name).collect();
    if let Some(child) = children.first().filter(|_| active.run.spec.needs_robust_mean()) {
        return partial_mean(host, active, child, tree).await.map_err(|why| format!("`{child}`: {why}"));
    }
    let length = active.shared.parameters();
    // A copy of a sponsor's model would count that sponsor twice.
    let factor = if active.shared.view().is_copy { NEGLIGIBLE } else { 1.0 };
    let own = active.inspect(move |machine| {
        let scaled =
            |x: &[f32], by: f64| x[..length].iter().map(|x| factor * by * f64::from(*x)).collect::<Vec<_>>();
        match machine.final_weight().zip(machine.final_model()) {
            Some((weight, model)) => (scaled(&model, weight), factor * weight),
            None => (scaled(&machine.numerator(), 1.0), factor * machine.holding().value()),
        }
    });
    let (mut sum, mut total) = own.await.map_err(|status| status.message().to_owned())?;
    for child in children {
        let (mean, mass) =
            partial_mean(host, active, child, tree).await.map_err(|why| format!("`{child}`: {why}"))?;
        sum.iter_mut().zip(mean).for_each(|(sum, z)| *sum += mass * f64::from(z));
        total += mass;
    }
    if total <= 0.0 {
        return Err("it has handed over its model".to_owned());
    }
    Ok((sum.iter().map(|sum| (sum / total) as f32).collect(), total))
}

async fn partial_mean(
    host: &PeerHost,
    active: &ActiveRun,
    child: &str,
    tree: &ReductionTree,
) -> Result<(Vec<f32>, f64), String> {
    let request = ModelRequest {
        run: active.run.id.to_string(),
        reduction_tree: tree.0.clone(),
        ..ModelRequest::default()
    };
    let (mean, mass) = downloads::fetch(
        host.client(child, ConnectionKind::Vectors)?,
        request,
        active.shared.parameters(),
        None,
    )
    .await?;
    let mass = mass.ok_or("it has sent no push-sum weight")?;
    if mass > 0.0 && mass < 1e9 { Ok((mean, mass)) } else { Err(format!("its push-sum weight is {mass}")) }
}
