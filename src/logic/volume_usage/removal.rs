//! Which copy `volume rm` removes on a manager if the user names no node.
//!
//! **Invariant:** after a removal succeeds, no copy remains that a service would use.

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;

use super::{VolumeCopy, image_path, may_mount};
use crate::view::View;

/// Checks that no container of `compose up` or `run`, even a stopped one, mounts the manager's copy.
///
/// # Errors
/// With the remedy.
pub fn check_own_copy(view: &View, name: &DataName) -> Result<(), Problem> {
    let (path, own) =
        (image_path(view, name), view.nodes.iter().find(|it| Some(it.0.id) == view.node));
    let mut services = view.services.iter().filter(|it| it.spec.keeps_containers());
    match own.and_then(|(own, _)| services.find(|it| may_mount(it, &it.spec, own, name, &path))) {
        None => Ok(()),
        Some(service) => {
            Err(Problem::new(format!("volume is in use by service {}", service.spec.name))
                .about(&service.spec.name)
                .mention(
                    "remove its container first, or stop it and run",
                    format!("skep volume rm --node self {name}"),
                ))
        }
    }
}

/// Returns the other node whose copy to remove, or `None` if only the manager is concerned.
/// `others` are the copies on other nodes, each with whether its node has responded.
///
/// # Errors
/// With the remedy, if a copy would remain or a service needs the other node's.
pub fn target(
    view: &View,
    has_own_copy: bool,
    others: &[(VolumeCopy, bool)],
) -> Result<Option<NodeId>, Problem> {
    let is_released = |copy: &VolumeCopy| {
        view.volumes.get(&copy.name).is_some_and(|record| record.is_released(copy.node))
    };
    if let Some((copy, _)) = others.iter().find(|(copy, responds)| !responds && !is_released(copy))
    {
        let (name, host) = (&copy.name, &copy.node_name);
        return Err(Problem::new(format!("it is on {host}, which cannot be reached")).mention(
            "repeat this command when the node is back, or give that copy up with",
            format!("skep volume release {name}"),
        ));
    }
    let copies: Vec<_> = others.iter().filter(|it| it.1).map(|it| &it.0).collect();
    let Some(VolumeCopy { name, node, node_name: host, .. }) = copies.first() else {
        return Ok(None);
    };
    let command = |host: &str| format!("skep volume rm --node {host} {name}");
    if has_own_copy || copies.len() > 1 {
        let is_claimed =
            view.volumes.get(name).zip(view.node).is_some_and(|(it, own)| it.is_claimed_on(own));
        let own = has_own_copy.then_some(("self", is_claimed));
        let all = own.into_iter().chain(copies.iter().map(|it| (&*it.node_name, it.claimed)));
        let mut problem = Problem::new("several nodes have a copy");
        for (index, (host, is_claimed)) in all.enumerate() {
            problem =
                problem.mention(if index == 0 { "choose with" } else { " or" }, command(host));
            if is_claimed {
                problem = problem.advise(" (the current data)");
            }
        }
        return Err(problem);
    }
    let (path, holder) = (image_path(view, name), view.nodes.iter().find(|it| it.0.id == *node));
    let user = holder.and_then(|(holder, _)| {
        view.services.iter().find(|it| may_mount(it, &it.spec, holder, name, &path))
    });
    if let Some(service) = user.map(|it| &it.spec.name) {
        return Err(Problem::new(format!("volume is in use by service {service} on {host}"))
            .about(service)
            .mention("first run", format!("skep service rm {service}"))
            .mention(", or stop the service and run", command(host)));
    }
    if view.standbys.iter().any(|it| it.covers(name)) {
        return Err(Problem::new("it has a standby copy")
            .run("first run", format!("skep volume standby rm {name}")));
    }
    Ok(Some(*node))
}
