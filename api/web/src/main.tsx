/** The entry point: finish a login if one is under way, then show the UI or say how to log in. */

import { QueryClientProvider } from "@tanstack/react-query";
import { useState } from "react";
import { createRoot } from "react-dom/client";
import { RouterProvider, createBrowserRouter } from "react-router-dom";
import { Layout, applyTheme } from "./Layout";
import { cache, messageOf, refresh, useApi } from "./api/live";
import { beginSingleSignOn, continueLogin } from "./api/login";
import { keepRenewed, session } from "./api/session";
import type { Server } from "./api/types";
import * as urls from "./api/urls";
import { Load, Notice } from "./components/basics";
import "./style.css";

function LogIn({ server, firstError }: { server: Server; firstError: string }) {
  const [error, setError] = useState(firstError);
  const hasProvider = server.auth_methods.includes("oidc");
  return (
    <main className="login card stack">
      <img src="/ui/icon.svg" alt="" />
      <h1>Log in to lxd-node</h1>
      {error && <Notice kind="bad">{error}</Notice>}
      {!error && session.get() && <Notice kind="info">Your login has expired or was revoked.</Notice>}
      {hasProvider && (
        <button className="primary" onClick={() => beginSingleSignOn().catch((cause) => setError(messageOf(cause)))}>
          Log in with single sign-on
        </button>
      )}
      <p>{hasProvider ? "Or run" : "Run"} this on any member, and open the link that it prints:</p>
      <pre className="log card">lxd-node ui</pre>
      <p className="muted">A link works once. A trusted client certificate in your browser works too.</p>
    </main>
  );
}

function App({ error }: { error: string }) {
  return (
    <Load from={useApi<Server>(urls.server.root)}>
      {(server) =>
        server.auth === "trusted" ? <Layout server={server} /> : <LogIn server={server} firstError={error} />
      }
    </Load>
  );
}

applyTheme();
// Pasting a link into a tab that shows the UI changes only the fragment.
addEventListener("hashchange", () => location.hash.startsWith("#login=") && location.reload());
const loginError = continueLogin().then(() => "", messageOf);
void loginError.then((error) => {
  keepRenewed(() => refresh("/")); // The user's groups may have changed, or the session may have lapsed for a while.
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
