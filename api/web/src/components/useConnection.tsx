import { useState } from "react";
import { Notice, Tooltip } from "./basics";

export const ENDED = "The session has ended.";

/** Track the end of a session. Its `notice` has the text of `setEnded`, and buttons that begin a new `attempt`. */
export function useConnection(isExclusive: boolean) {
  const [attempt, setAttempt] = useState({ force: false });
  const [ended, setEnded] = useState("");
  const notice = ended && (
    <Notice kind="info">
      {ended} <button onClick={() => setAttempt({ force: false })}>Reconnect</button>{" "}
      {isExclusive && (
        <Tooltip text="Disconnect any other client">
          <button onClick={() => setAttempt({ force: true })}>Take over</button>
        </Tooltip>
      )}
    </Notice>
  );
  return { attempt, setEnded, notice };
}
