//! Parses an HTTP method and path into a route of the PowerFlex-compatible REST API.

use axum::http::{Method, StatusCode};
use percent_encoding::percent_decode_str;
use pflex_common::registration::quoted;

use super::{
    Error, Result,
    object_id::{Id, Kind},
};

/// PowerFlex types that pflex does not have. Their lists are empty, so that a full inventory succeeds.
const ABSENT_TYPES: [&str; 7] =
    ["AccelerationPool", "Sdr", "NvmeController", "ReplicationConsistencyGroup", "ReplicationPair", "PeerMdm", "User"];

#[derive(Debug, PartialEq)]
pub(super) enum Route {
    Login,
    RestLogin,
    Logout,
    RestLogout,
    Version,
    Read(Query),
    Change(Change),
}

/// A read-only PowerFlex API request.
#[derive(Debug, PartialEq)]
pub(super) enum Query {
    List(Kind),
    EmptyList,
    NvmeHosts,
    One(Id),
    Related(Id, String),
    IdByName(Kind, String),
    SdcByIp(String),
    IdByKey(Kind),
    Selected(Kind),
    SelectedStatistics(Kind),
    SdcTraffic(Id),
    MdmCluster,
    Configuration,
    SystemLimits,
}

/// A mutating PowerFlex API request, which requires the operator role.
#[derive(Debug, PartialEq)]
pub(super) enum Change {
    Create(Kind),
    CreateHost,
    /// A PowerFlex action on an object, or on the System (the cluster) if there is no id.
    Action(Option<Id>, String),
}

/// Whether the PowerFlex gateway serves this path. Case matters: `/api/v1` is the console's own API, and `/api/V1` that
/// of PowerFlex Manager.
pub(crate) fn is_gateway_path(path: &str) -> bool {
    let first = path.split('/').nth(1).unwrap_or_default();
    matches!(first, "api" | "Api" | "rest" | "dtapi") && !path.starts_with("/api/v1/")
}

impl Route {
    pub(super) fn parse(method: &Method, path: &str) -> Result<Self> {
        let parts: Vec<String> = path.split('/').filter(|part| !part.is_empty()).map(decoded).collect();
        let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
        let route = match (method.as_str(), parts.as_slice()) {
            ("GET", ["api", "login"]) => Some(Self::Login),
            ("GET", ["api", "logout"]) => Some(Self::Logout),
            ("GET", ["api", "version"]) => Some(Self::Version),
            ("POST", ["rest", "auth", "login"]) => Some(Self::RestLogin),
            ("POST", ["rest", "auth", "logout"]) => Some(Self::RestLogout),
            ("GET", ["api" | "Api", "V1", _] | ["rest", "v1", _]) => Some(Self::Read(Query::EmptyList)),
            (_, ["api" | "Api", "V1", ..] | ["rest", "v1", ..] | ["dtapi", ..]) => {
                return Err(Error::unsupported("PowerFlex Manager, file services or the metrics API"));
            }
            ("GET", ["api", rest @ ..]) => parse_get(rest)?.map(Self::Read),
            ("POST", ["api", rest @ ..]) => parse_post(rest)?,
            _ => None,
        };
        route.ok_or_else(|| Error::new(StatusCode::NOT_FOUND, format!("There is no {method} {}", quoted(path))))
    }
}

fn parse_get(parts: &[&str]) -> Result<Option<Query>> {
    Ok(Some(match parts {
        ["Configuration"] => Query::Configuration,
        ["types", word, "instances"] | ["instances", _, "relationships", word] if ABSENT_TYPES.contains(word) => {
            Query::EmptyList
        }
        ["types", "Host", "instances"] => Query::NvmeHosts,
        ["types", word, "instances"] => Query::List(kind(word)?),
        ["types", word, "instances", key] => match (kind(word)?, key.split_once("::")) {
            // OpenStack's os-brick percent-encodes names twice. No name has a percent sign, so decoding twice is always
            // right.
            (kind, Some(("getByName", name))) => Query::IdByName(kind, decoded(name)),
            (Kind::Sdc, Some(("getByIp", ip))) => Query::SdcByIp(ip.to_owned()),
            _ => return Ok(None),
        },
        ["instances", object] => Query::One(instance(object)?),
        ["instances", object, "relationships", name] => Query::Related(instance(object)?, (*name).to_owned()),
        _ => return Ok(None),
    }))
}

fn parse_post(parts: &[&str]) -> Result<Option<Route>> {
    Ok(Some(match parts {
        ["types", "Host", "instances"] => Route::Change(Change::CreateHost),
        ["types", word, "instances"] => Route::Change(Change::Create(kind(word)?)),
        ["types", word, "instances", "action", action] => Route::Read(match *action {
            "queryIdByKey" => Query::IdByKey(kind(word)?),
            "queryBySelectedIds" => Query::Selected(kind(word)?),
            "querySelectedStatistics" => Query::SelectedStatistics(kind(word)?),
            _ => return Ok(None),
        }),
        ["instances", "System", "queryMdmCluster"] => Route::Read(Query::MdmCluster),
        ["instances", "System", "action", "querySystemLimits"] => Route::Read(Query::SystemLimits),
        ["instances", "System", "action", action] => Route::Change(Change::Action(None, (*action).to_owned())),
        ["instances", object, "action", "queryVolumeSdcBwc"] if object.starts_with("Sdc::") => {
            Route::Read(Query::SdcTraffic(instance(object)?))
        }
        ["instances", object, "action", action] => {
            Route::Change(Change::Action(Some(instance(object)?), (*action).to_owned()))
        }
        _ => return Ok(None),
    }))
}

fn kind(word: &str) -> Result<Kind> {
    if ABSENT_TYPES.contains(&word) {
        return Err(Error::unsupported(format_args!("objects of the type {word}")));
    }
    Kind::from_path_segment(word)
        .ok_or_else(|| Error::new(StatusCode::NOT_FOUND, format!("There is no type {}", quoted(word))))
}

/// Parses a URL path segment of the form `Type::ID` into an object id.
fn instance(text: &str) -> Result<Id> {
    let (word, id) = text.split_once("::").unwrap_or((text, ""));
    kind(word)?.parse(id)
}

fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}
