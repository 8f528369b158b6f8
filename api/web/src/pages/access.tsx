/** The page that shows who may do what. */

import { Navigate, Route, Routes } from "react-router-dom";
import { Page, Section, Tabs } from "../components/basics";
import { useScope } from "../context";
import type { Rights } from "../rights";
import { Groups, ProviderGroups } from "./groups";
import { Identities } from "./identities";
import { GrantRole, Grants } from "./roles";

const TABS = [
  {
    label: "Roles",
    path: "",
    needs: ["can_view_identities", "can_view_groups"],
    element: (
      <Section title="Roles" actions={<GrantRole />}>
        <div className="stack">
          <div>
            <Grants />
          </div>
          <p className="muted">
            Invite new people under Identities. Groups can hold further permissions, and certificates can have access of
            their own.
          </p>
        </div>
      </Section>
    ),
  },
  { label: "Identities", path: "/identities", needs: ["can_view_identities"], element: <Identities /> },
  { label: "Groups", path: "/groups", needs: ["can_view_groups"], element: <Groups /> },
  {
    label: "Provider's groups",
    path: "/mappings",
    needs: ["can_view_identity_provider_groups"],
    element: <ProviderGroups />,
  },
];

export const accessTabs = ({ onServer }: Rights) => TABS.filter(({ needs }) => onServer(...needs));

export function AccessPage() {
  const scope = useScope();
  const tabs = accessTabs(scope);
  return (
    <Page title="Access" subtitle="Who can log in, and what they may do.">
      <Tabs base="/access" tabs={tabs.map(({ label, path }) => [label, path])} />
      <Routes>
        {tabs.map(({ path, element }) => (
          <Route key={path} path={path || "/"} element={element} />
        ))}
        <Route path="*" element={<Navigate to={scope.link(`/access${tabs[0].path}`)} replace />} />
      </Routes>
    </Page>
  );
}
