//! `pods/ephemeralcontainers`: containers can be added to a pod, but not changed or removed.

use api_machinery::field::Errors;
use api_machinery::meta;
use api_machinery::resource::Part;
use serde_json::Value;

use super::validate;
use crate::at::At;
use crate::check;
use crate::fill::keep_old;

pub(crate) const PART: Part = Part { name: "ephemeralcontainers", prepare, validate: added };

fn prepare(new: &mut Value, old: &Value) {
    let wanted = super::restored(new, old);
    keep_old(&mut new["spec"], &wanted, "ephemeralContainers");
}

fn added(new: &Value, old: &Value, e: &mut Errors) {
    validate::pod(new, e);
    let (root, before) = (At::root(new), At::root(old));
    if meta::annotation(old, super::annotations::MIRROR).is_some() {
        return root.forbidden(e, "static pods do not support ephemeral containers");
    }
    let (spec, before) = (root.get("spec"), before.get("spec"));
    let (list, known) = (spec.get("ephemeralContainers"), before.get("ephemeralContainers"));
    let positions = list.positions_by_name();
    for old in known.items() {
        let name = old.get("name").text().to_owned();
        match positions.get(name.as_str()).map(|at| list.index(*at)) {
            None => {
                list.forbidden(e, &format!("existing ephemeral containers {name:?} may not be removed\n"))
            }
            Some(new) if !check::equivalent(new.value(), old.value()) => {
                list.forbidden(e, &format!("existing ephemeral containers {name:?} may not be changed\n"));
            }
            Some(_) => {}
        }
    }
}
