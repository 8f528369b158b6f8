import { useState } from "react";
import { Notice } from "./basics";

export const ENDED = "The session has ended.";

/** Track the end of a console session. Its `notice` has the text of `setEnded`, and a button that raises `attempt`. */
export function useConnection() {
  const [attempt, setAttempt] = useState(0);
  const [ended, setEnded] = useState("");
  const notice = ended && (
    <Notice kind="info">
      {ended} <button onClick={() => setAttempt(attempt + 1)}>Reconnect</button>
    </Notice>
  );
  return { attempt, setEnded, notice };
}
