import { useState } from "react";
import { Notice, Tooltip } from "./basics";

export const ENDED = "The session has ended.";

/**
 * Track the end of a terminal or console session. `notice` shows the text that was passed to `setEnded`, with buttons
 * that reconnect by starting a new `attempt`.
 */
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
