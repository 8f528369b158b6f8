/** React Router with a safer `useNavigate`. vite.config.ts makes every import of "react-router-dom" get this module. */

import { useCallback } from "react";
import {
  type NavigateFunction,
  type NavigateOptions,
  type To,
  useLocation,
  useNavigate as useUnguardedNavigate,
} from "react-router-dom/dist/index.js";
import { visitAt } from "./visits";

export * from "react-router-dom/dist/index.js";

/** Return a function that navigates, unless the user has left the page since. An operation may end much later. */
export function useNavigate(): NavigateFunction {
  const navigate = useUnguardedNavigate();
  useLocation(); // The menu then renders with every page, so that no visit goes uncounted.
  const visit = visitAt(location);
  return useCallback(
    (to: To | number, options?: NavigateOptions) => {
      if (visitAt(location) !== visit) return;
      if (typeof to === "number") navigate(to);
      else navigate(to, options);
    },
    [navigate, visit],
  );
}
