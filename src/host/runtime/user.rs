//! Resolves a container's `user[:group]`, by name or number, against the image's `passwd` and
//! `group` files.
//!
//! Numeric ids need no entry, and an all-digit name is a numeric id. Without a group, the user's
//! primary and supplementary groups apply. With a group, only that group applies.

use super::error::RuntimeError;

/// Docker's range of ids.
const ID_MAX: u32 = i32::MAX as u32;

/// Groups of one process; the kernel takes 65,536.
const GROUPS_MAX: usize = 1_024;

/// The resolved user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct User {
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) groups: Vec<u32>,
    /// The first of the extra groups, which the service adds with `group_add`.
    pub(super) first_added_group: Option<u32>,
}

/// Parses each valid line into name, id and remaining fields.
fn entries(text: &str) -> impl Iterator<Item = (&str, u32, Vec<&str>)> {
    text.lines().filter_map(|line| {
        let mut fields = line.trim().split(':');
        let name = fields.next().filter(|name| !name.is_empty() && !name.starts_with('#'))?;
        let id = fields.nth(1)?.parse().ok().filter(|id| *id <= ID_MAX)?;
        Some((name, id, fields.collect()))
    })
}

fn parse_number(text: &str) -> Result<Option<u32>, RuntimeError> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok(None);
    }
    let number = text.parse().ok().filter(|id| *id <= ID_MAX);
    number.map(Some).ok_or_else(|| {
        RuntimeError::Spec(format!("uids and gids must be in range 0-{ID_MAX}: {text}"))
    })
}

fn group_id(name: &str, group: &str) -> Result<u32, RuntimeError> {
    if let Some(number) = parse_number(name)? {
        return Ok(number);
    }
    let found = entries(group).find(|(entry_name, ..)| *entry_name == name).map(|(_, id, _)| id);
    found.ok_or_else(|| {
        RuntimeError::Spec(format!(
            "unable to find group {name}: no matching entries in group file"
        ))
    })
}

/// Resolves `requested` (empty is root) and the extra groups.
pub(super) fn resolve(
    requested: &str,
    extra_groups: &[String],
    passwd: &str,
    group: &str,
) -> Result<User, RuntimeError> {
    let (name, requested_group) = match requested.split_once(':') {
        Some((name, group)) => (name, Some(group).filter(|group| !group.is_empty())),
        None => (requested, None),
    };
    let number = if name.is_empty() { Some(0) } else { parse_number(name)? };
    let entry = entries(passwd).find(|(entry_name, id, _)| match number {
        Some(number) => *id == number,
        None => *entry_name == name,
    });
    let uid = match (number, &entry) {
        (Some(number), _) => number,
        (None, Some((_, id, _))) => *id,
        (None, None) => {
            return Err(RuntimeError::Spec(format!(
                "unable to find user {name}: no matching entries in passwd file"
            )));
        }
    };
    let primary_group = entry.as_ref().and_then(|(_, _, fields)| fields.first()?.parse().ok());
    let mut user = User { uid, gid: primary_group.unwrap_or(0), ..User::default() };
    match (requested_group, &entry) {
        (Some(requested), _) => user.gid = group_id(requested, group)?,
        (None, Some((name, ..))) => {
            let listed = |fields: &[&str]| {
                fields.first().is_some_and(|members| members.split(',').any(|m| m == *name))
            };
            let ids = entries(group).filter(|(.., fields)| listed(fields)).map(|(_, id, _)| id);
            user.groups = ids.take(GROUPS_MAX).collect();
        }
        (None, None) => {}
    }
    for name in extra_groups {
        let gid = group_id(name, group)?;
        user.first_added_group.get_or_insert(gid);
        user.groups.push(gid);
    }
    user.groups.sort_unstable();
    user.groups.dedup();
    Ok(user)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nweb:x:33:34::/:/x\n#c:x:1:1\nbad\n\
                          big:x:99999999999:1::/:\n33:x:77:77::/:\n";
    const GROUP: &str = "root:x:0:\nweb:x:34:\nvideo:x:44:web,root\ngpio:x:997:web\n";

    fn check(requested: &str, extra: &[&str]) -> Result<(u32, u32, Vec<u32>), String> {
        let extra: Vec<String> = extra.iter().map(|g| (*g).to_owned()).collect();
        let user = resolve(requested, &extra, PASSWD, GROUP).map_err(|err| err.to_string())?;
        Ok((user.uid, user.gid, user.groups))
    }

    #[test]
    fn users_and_groups() {
        assert_eq!(check("", &[]), Ok((0, 0, vec![44])));
        assert_eq!(check("web", &[]), Ok((33, 34, vec![44, 997])));
        assert_eq!(check("33", &[]), Ok((33, 34, vec![44, 997])));
        assert_eq!(check("web:video", &["gpio", "5"]), Ok((33, 44, vec![5, 997])));
        assert_eq!(check("1234", &[]), Ok((1234, 0, vec![])));
        assert_eq!(check("1234:5678", &[]), Ok((1234, 5678, vec![])));
        assert_eq!(check("web:", &["video"]), Ok((33, 34, vec![44, 997])));
    }

    #[test]
    fn unknown_users_and_groups_are_errors() {
        let text = "unable to find user nope: no matching entries in passwd file";
        assert_eq!(check("nope", &[]), Err(text.to_owned()));
        let text = "unable to find group nope: no matching entries in group file";
        assert_eq!(check("web:nope", &[]), Err(text.to_owned()));
        assert_eq!(check("web", &["nope"]), Err(text.to_owned()));
        assert!(check("99999999999", &[]).unwrap_err().contains("must be in range"));
        assert!(check("big", &[]).is_err() && check("-1", &[]).is_err());
    }
}
