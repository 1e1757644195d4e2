//! A task notes its calls and its guards for the judge.

use futures_util::future::BoxFuture;
use tenure::{Fallback, Guard, Guards, Lease, LockBuilder, Result};

use crate::judge::evidence::{self, Answer, Call, Span};
use crate::lock::Requester;
use crate::task::{How, Task};

/// The result of a call that has succeeded.
pub(crate) trait Grant {
    fn guards(&self) -> &[Guard];
}

impl Grant for Guard {
    fn guards(&self) -> &[Guard] {
        std::slice::from_ref(self)
    }
}

impl Grant for Guards {
    fn guards(&self) -> &[Guard] {
        self
    }
}

impl Grant for Lease {
    fn guards(&self) -> &[Guard] {
        &[]
    }
}

impl Task {
    /// Makes a call. Returns `None` if it was cancelled, or has fallen back: a degraded guard promises nothing.
    pub(crate) async fn call<T: Grant>(
        &self,
        parts: &[Requester],
        how: How,
        taking: BoxFuture<'_, Result<Option<T>>>,
    ) -> Option<Result<Option<T>>> {
        let span = Span::open(self.history.now());
        let call = Call {
            process: self.process,
            parts: parts.into(),
            how,
            span,
            answer: Answer::Cancelled,
            fallbacks: Vec::new(),
        };
        let index = self.history.evidence().calls.len();
        self.history.evidence().calls.push(call);

        let outcome = how.run(taking).await;
        let answer = match &outcome {
            None => Answer::Cancelled,
            Some(Ok(None)) => Answer::Busy,
            Some(Err(error)) => Answer::of(error),
            Some(Ok(Some(grant))) if grant.guards().iter().any(Guard::is_degraded) => Answer::Degraded,
            Some(Ok(Some(grant))) => {
                for (who, guard) in parts.iter().zip(grant.guards()) {
                    self.note_guard(*who, guard);
                }
                Answer::Granted
            }
        };

        {
            let call = &mut self.history.evidence().calls[index];
            call.span.to = self.history.now();
            call.answer = answer;
        }
        if answer == Answer::Degraded { None } else { outcome }
    }

    pub(crate) fn note_guard(&self, who: Requester, guard: &Guard) {
        let span = Span::open(self.history.now());
        self.history.evidence().guards.push(evidence::Guard { who, id: guard.id(), fence: guard.fence(), span });
    }

    /// The task's latest guard of that lock has ended.
    pub(crate) fn note_release(&self, who: Requester) {
        let mut evidence = self.history.evidence();
        let mut open = evidence.guards.iter_mut().filter(|guard| guard.span.is_open());
        let guard = open.rfind(|guard| guard.who.is_same_task(&who) && guard.who.lock == who.lock);
        guard.expect("each guard was noted").span.to = self.history.now();
    }

    /// Gives the lock a handler that notes its calls, and goes on without the lock.
    pub(crate) fn with_fallback(&self, builder: LockBuilder, who: Requester) -> LockBuilder {
        let history = self.history.clone();
        builder.fallback(move |_, error| {
            crate::history::log!(history, "p{} t{} falls back: {error}", who.process, who.task);
            let mut evidence = history.evidence();
            let call = evidence.calls.iter_mut().rfind(|call| call.parts[0].is_same_task(&who));
            call.expect("each call was noted").fallbacks.push(who.lock);
            async { Ok(Fallback::Unlocked) }
        })
    }
}
