/** The entry point: redeem a login link if there is one, then show the UI or say how to log in. */

import { QueryClientProvider } from "@tanstack/react-query";
import { createRoot } from "react-dom/client";
import { RouterProvider, createBrowserRouter } from "react-router-dom";
import { Layout, applyTheme } from "./Layout";
import { session, start } from "./api/client";
import { cache, messageOf, useApi } from "./api/live";
import type { Server } from "./api/types";
import * as urls from "./api/urls";
import { Load, Notice } from "./components/basics";
import "./style.css";

/** Exchange the token of a login link for a session, and return the error if that fails. */
async function redeemLink(): Promise<string> {
  // The token is in the fragment, which browsers send to no server.
  const token = new URLSearchParams(location.hash.slice(1)).get("login");
  if (token === null) return "";
  history.replaceState(null, "", location.pathname + location.search);
  try {
    session.set((await start<{ secret: string }>("POST", urls.logins.redeem, { token })).secret);
    return "";
  } catch (error) {
    return messageOf(error);
  }
}

function LogIn({ error }: { error: string }) {
  return (
    <main className="login card stack">
      <img src="/ui/icon.svg" alt="" />
      <h1>Log in to lxd-node</h1>
      {error && <Notice kind="bad">{error}</Notice>}
      {!error && session.get() && <Notice kind="info">Your login has expired or was revoked.</Notice>}
      <p>Run this on any member, and open the link that it prints:</p>
      <pre className="log card">lxd-node ui</pre>
      <p className="muted">A link works once. A trusted client certificate in your browser works too.</p>
    </main>
  );
}

function App({ error }: { error: string }) {
  return (
    <Load from={useApi<Server>(urls.server.root)}>
      {(server) => (server.auth === "trusted" ? <Layout server={server} /> : <LogIn error={error} />)}
    </Load>
  );
}

applyTheme();
// Pasting a link into a tab that shows the UI changes only the fragment.
addEventListener("hashchange", () => location.hash.startsWith("#login=") && location.reload());
void redeemLink().then((error) => {
  // Only this kind of router lets a page block navigation.
  const router = createBrowserRouter([{ path: "*", element: <App error={error} /> }], {
    basename: "/ui",
    future: { v7_relativeSplatPath: true },
  });
  createRoot(document.getElementById("root")!).render(
    <QueryClientProvider client={cache}>
      <RouterProvider router={router} future={{ v7_startTransition: true }} />
    </QueryClientProvider>,
  );
});
