/** The entry point: finish a login if one is under way, then show the UI or say how to log in. */

import { TooltipProvider } from "@radix-ui/react-tooltip";
import { QueryClientProvider } from "@tanstack/react-query";
import { useEffect } from "react";
import { createRoot } from "react-dom/client";
import { RouterProvider, createBrowserRouter } from "react-router-dom";
import { Layout, applyTheme } from "./Layout";
import { watchInput } from "./api/activity";
import { cache, messageOf, refresh, useApi } from "./api/live";
import { type Pending, continueLogin } from "./api/login";
import { keepRenewed } from "./api/session";
import type { Server } from "./api/types";
import * as urls from "./api/urls";
import { Safeguards } from "./components/Safeguards";
import { Load } from "./components/basics";
import { Invitation, LogIn, ReplaceLogin } from "./pages/login";
import "./style.css";

function LoggedIn({ server }: { server: Server }) {
  useEffect(watchInput, []);
  return (
    <>
      <Layout server={server} />
      <Safeguards />
    </>
  );
}

function App({ error = "", invitation, replace }: Pending & { error?: string }) {
  const page = (server: Server) => {
    if (invitation !== undefined) return <Invitation server={server} token={invitation} />;
    if (replace) return <ReplaceLogin server={server} logIn={replace} />;
    return server.auth === "trusted" ? <LoggedIn server={server} /> : <LogIn server={server} firstError={error} />;
  };
  return <Load from={useApi<Server>(urls.server.root)}>{page}</Load>;
}

applyTheme();
// Pasting a link into a tab that shows the UI changes only the fragment.
addEventListener("hashchange", () => /^#(login|invitation)=/.test(location.hash) && location.reload());
const outcome = continueLogin().catch((cause) => ({ error: messageOf(cause) }));
void outcome.then((pending) => {
  keepRenewed(() => refresh("/")); // The user's groups may have changed, or the session may have lapsed for a while.
  // Only this kind of router lets a page block navigation.
  const router = createBrowserRouter([{ path: "*", element: <App {...pending} /> }], {
    basename: "/ui",
    future: { v7_relativeSplatPath: true },
  });
  createRoot(document.getElementById("root")!).render(
    <QueryClientProvider client={cache}>
      <TooltipProvider delayDuration={300}>
        <RouterProvider router={router} future={{ v7_startTransition: true }} />
      </TooltipProvider>
    </QueryClientProvider>,
  );
});
