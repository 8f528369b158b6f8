/** The dialogs that any request can cause: the question for a fresh code, and the warning to the last administrator. */

import { useEffect, useState } from "react";
import { type Safeguard, call, onSafeguard } from "../api/client";
import * as urls from "../api/urls";
import { FormDialog, type Values } from "./actions";
import { Input, Notice } from "./basics";

export const CODE = { name: "code", inputMode: "numeric", autoComplete: "one-time-code" } as const;

interface Question {
  kind: Safeguard;
  answer: (isConfirmed: boolean) => void;
}

export function Safeguards() {
  const [questions, setQuestions] = useState<Question[]>([]);
  useEffect(
    () => onSafeguard((kind) => new Promise((answer) => setQuestions((all) => [...all, { kind, answer }]))),
    [],
  );
  const kind = questions.at(0)?.kind;
  if (!kind) return null;
  // A single answer applies to all requests that are waiting for it.
  const answer = (isConfirmed: boolean) =>
    questions.filter((question) => question.kind === kind).forEach((question) => question.answer(isConfirmed));
  const close = () => {
    answer(false);
    setQuestions((all) => all.filter((question) => question.kind !== kind));
  };
  if (kind === "step-down") {
    return (
      <FormDialog
        key={kind}
        label="Give up my access"
        kind="danger"
        title="You are the last administrator"
        run={async () => answer(true)}
        onClose={close}
      >
        <Notice kind="warn">After this change, no person can log in as an administrator.</Notice>
        <p>
          To get administrator access back, someone has to run <code>lxd-node ui</code> on a member, or use a
          certificate with full access. It is safer to make another person an administrator first.
        </p>
      </FormDialog>
    );
  }
  const confirm = async ({ text }: Values) => {
    await call("POST", urls.logins.confirm, { code: text("code") });
    answer(true);
  };
  return (
    <FormDialog key={kind} label="Confirm" title="Confirm that it is you" run={confirm} onClose={close}>
      <p>
        This change gives lasting access, so it needs a fresh code from your second factor. You are not asked again for
        five minutes.
      </p>
      <Input label="Code" help="From your authenticator app, or a recovery code" required {...CODE} />
    </FormDialog>
  );
}
