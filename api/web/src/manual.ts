/** The manual, which the build takes from doc/. Each of its pages is loaded when it is needed. */

const ROOT = "../../../doc/";
const byName = <T>(files: Record<string, T>) =>
  new Map(Object.entries(files).map(([file, value]) => [file.slice(ROOT.length).replace(/\.md$/, ""), value]));

/** The functions that load the Markdown, by names such as "reference/commands". */
export const PAGES = byName(import.meta.glob<string>("../../../doc/**/*.md", { query: "?raw", import: "default" }));
export const IMAGES = byName(
  import.meta.glob<string>("../../../doc/**/*.{png,svg}", { query: "?url", import: "default", eager: true }),
);

/** Return the UI's path for a page, which may have an anchor. */
export const manualLink = (page: string) => `/manual/${page}`;

const HELP = new Map(
  Object.entries({
    home: "web-ui",
    instances: "instance-configuration",
    profiles: "instance-configuration",
    "placement-groups": "clustering",
    trash: "trash",
    pools: "storage",
    volumes: "storage",
    networks: "networking",
    acls: "networking",
    addresses: "fixed-addresses",
    backups: "offsite-backups",
    "backup-targets": "offsite-backups",
    cluster: "clustering",
    risks: "troubleshooting",
    operations: "operations",
    history: "web-ui",
    access: "access",
    account: "web-ui",
    projects: "projects",
    certificates: "authentication",
    settings: "reference/configuration",
    notifications: "notifications",
  }),
);

/** Return the page of the manual that explains a section of the UI. */
export const helpFor = (section: string) => HELP.get(section) ?? "index";

/** Return the anchor of a heading, as MkDocs makes it. */
export function anchorOf(heading: string): string {
  return heading
    .toLowerCase()
    .replace(/[^\w\s-]/g, "")
    .trim()
    .replace(/[\s-]+/g, "-");
}

/** Resolve a relative link on a page to a name and an anchor. The name is undefined if it leaves the manual. */
export function resolve(page: string, href: string): { name?: string; anchor: string } {
  const base = "https://manual.invalid/doc/";
  if (/^[a-z]+:/i.test(href)) return { anchor: "" };
  const url = new URL(href, `${base}${page}.md`);
  const isInside = url.href.startsWith(base);
  return { name: isInside ? url.pathname.slice("/doc/".length).replace(/\.md$/, "") : undefined, anchor: url.hash };
}
