//! Tests the rules for scoped accounts and reusable tokens.

use swarm_model::{Id, NodeState, Principal, ReusableToken, TokenProof};

use super::*;
use crate::admission::PendingClaims;
use crate::observed::raft_membership::RaftStatus;
use crate::observed::volumes::ObservedVolumes;
use crate::store::{Payload, Store};
use swarm_fixtures::cluster;

const HOUR: Duration = Duration::from_secs(60 * 60);

struct Accounts {
    store: Store,
    now: Timestamp,
    caller: Principal,
}

impl Accounts {
    fn new() -> Self {
        let mut accounts =
            Self { store: Store::default(), now: Timestamp::ZERO + HOUR, caller: Principal::Manager };
        accounts.apply(vec![Action::CreateCluster(Box::new(cluster()))]);
        accounts
    }

    fn apply(&mut self, actions: Vec<Action>) {
        let payload = Payload { at: self.now, by: self.caller.actor().cloned(), actions };
        assert_eq!(self.store.apply(self.store.applied_index() + 1, payload).errors, []);
    }

    /// Admits and applies the command, and returns its actions.
    fn run(&mut self, command: impl Command) -> Result<Vec<Action>, String> {
        let decision = command.admit(&mut Admission {
            try_placement: &|_, _| Vec::new(),
            store: &self.store,
            committed_store: &self.store,
            now: self.now,
            caller: &self.caller,
            node_state: &|_| NodeState::Ready,
            is_outdated: &|_| false,
            programs_on_port: &|_| Vec::new(),
            has_started: &|_| true,
            task_status: &|_| None,
            volume_reports: &ObservedVolumes::default(),
            raft_status: &RaftStatus::default(),
            claims: &PendingClaims::default(),
            is_stack_part: false,
            random_id: &mut || Id::from_u128(self.store.applied_index().into()),
        });
        match decision.map_err(|error| error.to_string())? {
            AdmissionDecision::AlreadyDone(_) => Ok(Vec::new()),
            AdmissionDecision::Propose(admitted) => {
                self.apply(admitted.actions.clone());
                Ok(admitted.actions)
            }
        }
    }

    #[track_caller]
    fn rejects(&mut self, command: impl Command, message: &str) {
        let error = self.run(command).unwrap_err();
        assert!(error.contains(message), "{error}");
    }

    fn get(&self, name: &str) -> Arc<OperatorAccount> {
        self.store.operators().by_name(name).unwrap().clone()
    }
}

fn scope(stack: &str) -> Scope {
    Scope { stacks: vec![stack.to_owned()], ..Scope::default() }
}

fn invite(name: &str, secret: u8, scope: Option<Scope>) -> InviteOperator {
    let (name, role) = (name.to_owned(), OperatorRole::Deployer);
    InviteOperator { name, role, scope, secret_hash: [secret; 32], token_lifetime: HOUR }
}

fn register(secret: u8) -> RegisterOperator {
    RegisterOperator { secret_hash: [secret; 32], key_hash: [secret; 32] }
}

fn token(name: &str, secret: u8) -> CreateToken {
    let (name, role, proof) = (name.to_owned(), OperatorRole::Deployer, TokenProof::Secret([secret; 32]));
    CreateToken { name, role, scope: None, proof, lifetime: Some(24 * HOUR) }
}

#[test]
fn only_valid_scopes_of_accounts_below_admin_are_stored() {
    let mut accounts = Accounts::new();
    let (role, shop) = (OperatorRole::Admin, Some(scope("shop")));
    accounts.rejects(InviteOperator { role, ..invite("ann", 1, shop.clone()) }, "an admin cannot");
    accounts.rejects(CreateToken { role, scope: shop.clone(), ..token("ci", 2) }, "an admin cannot");
    accounts.rejects(invite("ann", 1, Some(Scope::default())), "invalid");
    accounts.run(invite("ann", 1, shop.clone())).unwrap();
    accounts.run(register(1)).unwrap();
    accounts.run(RenewOperator(accounts.get("ann").id)).unwrap();
    assert_eq!((accounts.get("ann").kind(), &accounts.get("ann").scope), (OperatorKind::Scoped, &shop));

    let limit = |name: &str| SetOperatorScope { operator: name.to_owned(), scope: scope("blog") };
    accounts.run(limit("ann")).unwrap();
    assert_eq!(accounts.get("ann").scope, Some(scope("blog")));
    accounts.run(invite("bob", 3, None)).unwrap();
    accounts.rejects(limit("bob"), "valid for the whole cluster");
    accounts.run(CreateToken { role, ..token("root", 4) }).unwrap();
    accounts.rejects(limit("root"), "an admin cannot");
}

#[test]
fn a_token_works_until_it_expires_and_rarely_writes_its_last_use() {
    let mut accounts = Accounts::new();
    for lifetime in [None, Some(Duration::ZERO), Some(Duration::MAX)] {
        accounts.rejects(CreateToken { lifetime, ..token("ci", 1) }, "invalid token lifetime");
    }
    accounts.run(token("ci", 1)).unwrap();
    accounts.rejects(token("ci", 2), "a valid token");
    accounts.rejects(invite("ci", 2, None), "a valid token");
    let (expiry, last_event) = (accounts.now + 24 * HOUR, accounts.store.audit().last_event_id());
    let mut writes = 0;
    while accounts.now < expiry {
        writes += accounts.run(UseToken::Secret([1; 32])).unwrap().len();
        let account = accounts.get("ci");
        let last_use = account.token.as_ref().unwrap().last_used_at.unwrap();
        assert!(accounts.now.since(last_use) < ReusableToken::LAST_USE_PRECISION);
        assert_eq!(account.certificate_expiry(accounts.now), expiry.min(accounts.now + HOUR));
        accounts.now = accounts.now + Duration::from_secs(60);
    }
    assert_eq!((writes, accounts.store.audit().last_event_id()), (24 * 6, last_event));
    accounts.rejects(UseToken::Secret([1; 32]), "the token ci has expired");
    accounts.run(token("ci", 2)).unwrap();
    accounts.rejects(UseToken::Secret([1; 32]), "revoked");
}

#[test]
fn only_the_first_login_of_a_ci_job_is_audited() {
    let mut accounts = Accounts::new();
    accounts.run(token("ci", 1)).unwrap();
    for (run, is_new) in [("1", true), ("1", false), ("2", true)] {
        let [repository, run, git_ref, user] =
            ["acme/shop", run, "refs/heads/main", "ann"].map(str::to_owned);
        let job = is_new.then(|| Box::new(swarm_model::CiJob { repository, run, git_ref, user }));
        let last_event = accounts.store.audit().last_event_id();
        accounts.run(UseToken::Verified(accounts.get("ci").id, job)).unwrap();
        assert_eq!(accounts.store.audit().last_event_id() != last_event, is_new);
    }
}

#[test]
fn tokens_and_invitations_cannot_stand_in_for_each_other() {
    let mut accounts = Accounts::new();
    accounts.run(token("ci", 1)).unwrap();
    accounts.run(invite("ann", 2, None)).unwrap();
    accounts.rejects(register(1), "invalid operator token");
    accounts.rejects(RenewOperator(accounts.get("ci").id), "operator");
    accounts.rejects(UseToken::Secret([2; 32]), "not valid");
    accounts.rejects(UseToken::Verified(accounts.get("ann").id, None), "not valid");
}

#[test]
fn removing_an_operator_revokes_every_secret_that_they_have_seen() {
    let mut accounts = Accounts::new();
    accounts.run(invite("ann", 1, None)).unwrap();
    accounts.run(token("other", 2)).unwrap();
    accounts.caller = Principal::Operator(Actor { name: "ann".to_owned(), role: OperatorRole::Admin });
    accounts.run(token("ci", 3)).unwrap();
    accounts.run(UseToken::Secret([3; 32])).unwrap();
    accounts.run(invite("unused", 4, None)).unwrap();
    accounts.run(invite("bob", 5, None)).unwrap();
    accounts.run(register(5)).unwrap();
    let ci = accounts.get("ci").id;
    accounts.run(RemoveOperator("ann".to_owned())).unwrap();
    let mut left = Vec::from_iter(accounts.store.operators().accounts().map(|it| it.name.clone()));
    left.sort();
    assert_eq!(left, ["bob", "other"]);
    assert!(accounts.store.operators().removal(ci).is_some());
    accounts.rejects(UseToken::Secret([3; 32]), "revoked");
}

#[test]
fn only_a_lasting_token_in_use_warns_in_its_last_two_weeks() {
    // The lifetime, the last use and the present, in days.
    for (lifetime, used, now, warns) in
        [(90, 70, 75, false), (90, 70, 77, true), (90, 1, 77, false), (90, 80, 90, false), (7, 1, 2, false)]
    {
        let mut accounts = Accounts::new();
        let (start, day) = (accounts.now, 24 * HOUR);
        accounts.run(CreateToken { lifetime: Some(lifetime * day), ..token("ci", 1) }).unwrap();
        accounts.now = start + used * day;
        accounts.run(UseToken::Secret([1; 32])).unwrap();
        assert_eq!(
            accounts.get("ci").expiry_warning(start + now * day).is_some(),
            warns,
            "{lifetime} {used} {now}"
        );
    }
}
