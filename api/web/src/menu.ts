/** The menu, and who may open which page. */

import { Archive, Box, Database, House, KeyRound, type LucideIcon, Network, Server, Settings } from "lucide-react";
import { accessTabs } from "./pages/access";
import type { Rights } from "./rights";

const forAdmins = ({ isAdmin }: Rights) => isAdmin;
const seesProject = ({ onProject }: Rights) => onProject("can_view");
const seesData = ({ may }: Rights) => may("view", "instances") || may("view", "storage_volumes");
/** Who may open the pages, by the first segment of their paths. */
const AUDIENCE: Record<string, (rights: Rights) => boolean> = {
  home: (rights) => seesProject(rights) || rights.onServer("can_view_warnings"),
  cluster: ({ onServer }) => onServer("can_view_resources") || onServer("can_view_warnings"),
  risks: ({ onServer }) => onServer("can_view_warnings"),
  instances: seesProject,
  stacks: seesProject,
  launch: ({ may }) => may("create", "instances"),
  images: ({ may }) => may("view", "images"),
  profiles: ({ may }) => may("view", "profiles"),
  volumes: ({ may }) => may("view", "storage_volumes"),
  networks: ({ may }) => may("view", "networks"),
  acls: ({ may }) => may("view", "network_acls"),
  addresses: ({ may }) => may("view", "networks"),
  "placement-groups": ({ may }) => may("view", "placement_groups"),
  trash: seesData,
  backups: seesData,
  operations: seesProject,
  pools: seesData,
  projects: (rights) => seesProject(rights) || rights.onServer("can_create_projects"),
  access: (rights) => accessTabs(rights).length > 0,
  identities: ({ onServer }) => onServer("can_view_identities"),
  groups: ({ onServer }) => onServer("can_view_groups"),
  account: () => true,
  manual: () => true,
  "*": () => true,
};
export const mayOpen = (rights: Rights, path: string) => (AUDIENCE[path.split("/")[0]] ?? forAdmins)(rights);

export interface MenuEntry {
  title: string;
  /** The first segment of the page's path. */
  section: string;
  /** The icon of the page's group. */
  icon: LucideIcon;
}

/** The icon of each group, and the titles of its pages by their sections. The first page stands for the group. */
const GROUPS: [LucideIcon, Record<string, string>][] = [
  [House, { home: "Home" }],
  [
    Box,
    {
      instances: "Instances",
      images: "Images",
      profiles: "Profiles",
      "placement-groups": "Placement groups",
      trash: "Trash",
    },
  ],
  [Database, { pools: "Storage", volumes: "Volumes" }],
  [Network, { networks: "Networks", acls: "ACLs", addresses: "Addresses" }],
  [Archive, { backups: "Backups", "backup-targets": "Backup targets" }],
  [Server, { cluster: "Cluster", risks: "Risks", operations: "Operations", history: "History" }],
  [KeyRound, { access: "Access", projects: "Projects", certificates: "Certificates" }],
  [Settings, { settings: "Settings", notifications: "Notifications" }],
];
/** For each page that is not in the menu, the menu entry that is highlighted instead. */
const PARENTS = new Map(
  Object.entries({ launch: "instances", stacks: "instances", identities: "access", groups: "access" }),
);

export const entryOf = (section: string) => PARENTS.get(section) ?? section;

/** Return the groups of the pages that the user may open. None is empty. */
export function menuOf(rights: Rights, isClustered: boolean): MenuEntry[][] {
  return GROUPS.map(([icon, group]) =>
    Object.entries(group)
      .filter(([section]) => mayOpen(rights, section) && (isClustered || section !== "placement-groups"))
      .map(([section, title]) => ({ section, icon, title: section === "cluster" && !isClustered ? "Server" : title })),
  ).filter((group) => group.length);
}
