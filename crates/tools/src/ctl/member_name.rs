//! Resolves the argument that identifies a member: its ID in hexadecimal, or its name.

use etcd_base::go::parse_uint;
use etcd_base::pb::etcdserverpb as pb;
use etcd_cli::exit::Failure;
use etcd_client::{Client, Deadline};

/// Shorter hexadecimal arguments may be names, such as `a` or `db1`. Generated IDs practically
/// always have more digits.
const ID_DIGITS_MIN: usize = 12;

/// An ID of a member wins over a name. A number that is neither is passed on, so that the server
/// rejects it as in etcd. `not_an_id` words the error as the command of etcd does.
pub(super) async fn resolve(
    client: &Client,
    text: &str,
    deadline: Deadline,
    not_an_id: fn(&str) -> String,
) -> Result<u64, Failure> {
    let number = parse_uint(text, 16).map_err(|why| not_an_id(&why.to_string()));
    let unknown = |why: &str, more: &str| Failure::args(format!("{why}\n{more}"));
    if let Ok(id) = number
        && text.len() >= ID_DIGITS_MIN
    {
        return Ok(id);
    }
    let request = pb::MemberListRequest {
        linearizable: false,
    };
    let members = match (client.member_list(request, deadline).await, &number) {
        (Ok(listed), _) => listed.members,
        (Err(_), Ok(id)) => return Ok(*id),
        (Err(error), Err(why)) => {
            return Err(unknown(
                why,
                &format!("cannot look it up as a name: {error}"),
            ));
        }
    };
    let named = members
        .iter()
        .filter(|it| !text.is_empty() && it.name == text);
    match (number, &named.map(|it| it.id).collect::<Vec<_>>()[..]) {
        (Ok(id), _) if members.iter().any(|it| it.id == id) => Ok(id),
        (_, [id]) => Ok(*id),
        (Ok(id), []) => Ok(id),
        (Err(why), []) => Err(unknown(
            &why,
            "no member has this name: see etcdctl member list",
        )),
        _ => Err(Failure::args(format!(
            "several members are named {text}: specify an ID"
        ))),
    }
}
