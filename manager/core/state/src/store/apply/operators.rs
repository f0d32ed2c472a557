//! Actions on operators.

use swarm_model::{OperatorAccount, OperatorId, OperatorRegistration, RemovedOperator, Scope, Timestamp};

use super::{ApplyError, EntryStamp, Result, StoreChange};
use crate::store::Store;

impl Store {
    pub(super) fn invite_operator(&mut self, stamp: EntryStamp, account: OperatorAccount) -> Result {
        if let Some(former) = self.tables.operators.by_name(&account.name) {
            if former.holds_name(stamp.at) {
                return Err(ApplyError::NameTaken(account.name));
            }
            let former = former.id;
            self.tables.operators.remove_account(former);
        }
        let id = account.id;
        self.tables.operators.put_account(OperatorAccount { created_at: stamp.at, ..account });
        Ok(StoreChange::Operator(id))
    }

    pub(super) fn register_operator(
        &mut self,
        stamp: EntryStamp,
        id: OperatorId,
        registration: OperatorRegistration,
    ) -> Result {
        let account = self.tables.operators.account(id).ok_or(ApplyError::TokenUsedOrExpired)?;
        let invited = account.invitation.as_ref().is_some_and(|invitation| {
            invitation.secret == registration.secret && invitation.expires_at > stamp.at
        });
        if !invited {
            return Err(ApplyError::TokenUsedOrExpired);
        }
        let registration = Some(OperatorRegistration { at: stamp.at, ..registration });
        let account = OperatorAccount { invitation: None, registration, ..(**account).clone() };
        self.tables.operators.put_account(account);
        Ok(StoreChange::Operator(id))
    }

    pub(super) fn renew_operator(&mut self, id: OperatorId, valid_until: Timestamp) -> Result {
        let mut account =
            (**self.tables.operators.account(id).ok_or(ApplyError::NotFound("operator"))?).clone();
        let registration =
            account.registration.as_mut().ok_or(ApplyError::NotFound("operator's certificate"))?;
        registration.valid_until = valid_until.max(registration.valid_until);
        self.tables.operators.put_account(account);
        Ok(StoreChange::Operator(id))
    }

    pub(super) fn set_operator_scope(&mut self, id: OperatorId, scope: Scope) -> Result {
        let account = self.tables.operators.account(id).ok_or(ApplyError::NotFound("operator"))?;
        let account = OperatorAccount { scope: Some(scope), ..(**account).clone() };
        self.tables.operators.put_account(account);
        Ok(StoreChange::Operator(id))
    }

    pub(super) fn record_token_use(&mut self, stamp: EntryStamp, id: OperatorId) -> Result {
        let mut account = (**self.tables.operators.account(id).ok_or(ApplyError::NotFound("token"))?).clone();
        account.token.as_mut().ok_or(ApplyError::NotFound("token"))?.last_used_at = Some(stamp.at);
        self.tables.operators.put_account(account);
        Ok(StoreChange::Operator(id))
    }

    pub(super) fn remove_operator(&mut self, stamp: EntryStamp, id: OperatorId, by: String) -> Result {
        let account = self.tables.operators.remove_account(id).ok_or(ApplyError::NotFound("operator"))?;
        self.tables.operators.put_removed(id, RemovedOperator::new(account.name.clone(), by, stamp.at));
        self.tables.operators.expire(stamp.at);
        Ok(StoreChange::Operator(id))
    }
}
