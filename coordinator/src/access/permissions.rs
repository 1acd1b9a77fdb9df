//! The table of which roles may make which calls. Unlisted calls are denied, so every new call must be added
//! here.

use identity::Role;

/// The callers that may make a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AllowedCallers {
    /// Any caller, even without a certificate.
    All,
    /// Any caller with a valid certificate.
    Known,
    /// Callers with one of these roles.
    Roles(&'static [Role]),
}

const OPERATORS: AllowedCallers = AllowedCallers::Roles(&[Role::Operator]);
const READERS: AllowedCallers = AllowedCallers::Roles(&[Role::Operator, Role::Observer]);
const WORKERS: AllowedCallers = AllowedCallers::Roles(&[Role::Worker, Role::Relay]);

const RULES: &[(&str, AllowedCallers)] = &[
    ("/grpc.health.v1.Health/", AllowedCallers::All),
    // The join token authenticates this call instead of a certificate.
    ("/starling.v1.Access/Enrol", AllowedCallers::All),
    ("/starling.v1.Access/Renew", AllowedCallers::Known),
    ("/starling.v1.Access/CreateToken", OPERATORS),
    ("/starling.v1.Access/ListIdentities", READERS),
    ("/starling.v1.Access/RevokeIdentity", OPERATORS),
    ("/starling.v1.Access/ReadAudit", READERS),
    ("/starling.v1.Fleet/Session", WORKERS),
    ("/starling.v1.Fleet/Fetch", WORKERS),
    ("/starling.v1.Fleet/Upload", WORKERS),
    ("/starling.v1.Operator/SubmitRun", OPERATORS),
    ("/starling.v1.Operator/SubmitRunFrom", OPERATORS),
    ("/starling.v1.Operator/SubmitSignedRun", OPERATORS),
    ("/starling.v1.Operator/CheckSites", OPERATORS),
    ("/starling.v1.Operator/SignRun", OPERATORS),
    ("/starling.v1.Operator/OfferWeights", OPERATORS),
    ("/starling.v1.Operator/ExtendRun", OPERATORS),
    ("/starling.v1.Operator/ForgetWorker", OPERATORS),
    ("/starling.v1.Operator/ControlRun", OPERATORS),
    ("/starling.v1.Operator/DeleteRun", OPERATORS),
    ("/starling.v1.Operator/ReleaseWorker", OPERATORS),
    ("/starling.v1.Operator/ListRuns", READERS),
    ("/starling.v1.Operator/ShowRun", READERS),
    ("/starling.v1.Operator/WatchRun", READERS),
    ("/starling.v1.Operator/ExportRun", READERS),
    ("/starling.v1.Operator/ListWorkers", READERS),
    ("/starling.v1.Operator/ReadLedgers", READERS),
    ("/starling.v1.Operator/ResetLedger", OPERATORS),
    ("/starling.v1.Operator/ReadReconciliation", READERS),
    ("/starling.v1.Operator/OverrideReconciliation", OPERATORS),
    ("/starling.v1.Operator/Backup", OPERATORS),
    ("/grpc.reflection.v1.ServerReflection/", AllowedCallers::Known),
    ("/grpc.reflection.v1alpha.ServerReflection/", AllowedCallers::Known),
];

/// Returns the callers that may call this path, or `None` if it is not served.
pub(crate) fn allowed_callers(path: &str) -> Option<AllowedCallers> {
    RULES
        .iter()
        .find(|(rule, _)| if rule.ends_with('/') { path.starts_with(rule) } else { path == *rule })
        .map(|(_, allowed)| *allowed)
}

#[cfg(test)]
mod tests {
    use super::*;
    #[test]
    fn every_rpc_has_a_permission_and_every_permission_an_rpc() {
        // The coordinator serves neither the peer service, which has its own table, nor the provider service.
        let others = ["/starling.v1.Peers/", "/starling.v1.PeerRouting/", "/starling.v1.Provider/"];
        let own = |path: &String| !others.iter().any(|other| path.starts_with(other));
        let served: Vec<String> = proto::rpc_paths().into_iter().filter(own).collect();
        assert!(served.len() > 10, "{served:?}");
        for path in &served {
            let allowed = allowed_callers(path).unwrap_or_else(|| panic!("{path} has no rule"));
            assert!(allowed != AllowedCallers::All || path.ends_with("/Enrol"), "{path} is open to all");
        }
        for (rule, _) in RULES.iter().filter(|(rule, _)| rule.starts_with("/starling.")) {
            assert!(served.iter().any(|path| path == rule), "{rule} is not served");
        }
        assert_eq!(allowed_callers("/starling.v1.Fleet/Other"), None);
        assert_eq!(allowed_callers("/"), None);
    }
}
