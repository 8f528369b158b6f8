/** The pages of notification channels. */

import { Bell, Send } from "lucide-react";
import { useState } from "react";
import { call, path } from "../api/client";
import { useApi } from "../api/live";
import type { NotificationChannel } from "../api/types";
import * as urls from "../api/urls";
import { Action } from "../components/actions";
import { Ago, Badge, Facts, Input, Notice, Select } from "../components/basics";
import { useNames } from "../context";
import * as format from "../format";
import { Create, DetailPage, ListPage } from "./resource";

/** Seconds between readings of the status. A delivery causes no event. */
const SAMPLE = 10;
const TYPES: Record<string, string> = { webhook: "Webhook", email: "Email" };
const TYPED_KEYS = /^(webhook|smtp|email)\./;

export function TestChannel({ name }: { name: string }) {
  return (
    <Action
      label="Send test"
      icon={Send}
      name={`Send test to ${name}`}
      done={`The receiver of ${name} accepted the test message`}
      run={() => call("POST", urls.notificationChannels.test(name))}
    />
  );
}

export function NotificationChannels() {
  return (
    <ListPage<NotificationChannel>
      title="Notifications"
      icon={Bell}
      plural="notification channels"
      url={urls.notificationChannels.all}
      sample={SAMPLE}
      name={(row) => row.name}
      to={(row) => path`/notifications/${row.name}`}
      columns={[
        { title: "Type", text: (row) => TYPES[row.type], minor: true },
        {
          title: "Status",
          text: (row) => `${row.status} ${row.error}`,
          render: (row) => (
            <>
              <Badge>{row.status}</Badge>
              <small className="subtitle">{row.error}</small>
            </>
          ),
        },
        { title: "Last message", render: (row) => <Ago time={row.last_sent_at} />, minor: true },
      ]}
      rowActions={(row) => <TestChannel name={row.name} />}
      purpose="A channel sends warnings, failovers and the loss of quorum to a webhook or by email."
      actions={<CreateChannel />}
    />
  );
}

export function CreateChannel() {
  return (
    <Create
      noun="channel"
      run={(body, { form, text }) => {
        const keys = [...form.keys()].filter((key) => TYPED_KEYS.test(key) || key === "severity");
        const config = Object.fromEntries(keys.map((key) => [key, text(key)]));
        return call("POST", urls.notificationChannels.all, { ...body, type: text("type"), config });
      }}
    >
      <ChannelFields />
    </Create>
  );
}

function ChannelFields() {
  const [type, setType] = useState("webhook");
  const secret = { type: "password", autoComplete: "new-password" };
  return (
    <>
      <Select
        label="Type"
        name="type"
        options={Object.entries(TYPES)}
        value={type}
        onChange={(event) => setType(event.target.value)}
      />
      {type === "webhook" ? (
        <Input label="URL" name="webhook.url" help="The URL is never shown again" required {...secret} />
      ) : (
        <>
          <Input label="To" name="email.to" help="Separate addresses with commas" required />
          <Input label="From" name="email.from" required />
          <Input label="Mail server" name="smtp.host" required />
          <Select
            label="Encryption"
            name="smtp.security"
            options={[
              ["starttls", "STARTTLS (port 587)"],
              ["tls", "TLS (port 465)"],
              ["none", "None (port 25)"],
            ]}
          />
          <Input label="Port" name="smtp.port" help="Leave empty for the standard port" />
          <Input label="User" name="smtp.username" />
          <Input label="Password" name="smtp.password" {...secret} />
        </>
      )}
      <Select label="Lowest severity" name="severity" options={["low", "moderate", "high"]} />
    </>
  );
}

export function NotificationChannelDetail() {
  const [name] = useNames();
  const url = urls.notificationChannels.one(name);
  const channel = useApi<NotificationChannel>(url, SAMPLE).data;
  return (
    <DetailPage
      noun="channel"
      name={name}
      parent={["Notifications", "/notifications"]}
      base={path`/notifications/${name}`}
      url={url}
      entity={`notification-${channel?.type}`}
      fields={["description", "config"]}
      actions={<TestChannel name={name} />}
      above={
        channel && (
          <>
            {channel.error && <Notice kind="bad">Messages are not delivered: {channel.error}</Notice>}
            <Facts
              items={[
                ["Type", TYPES[channel.type]],
                ["Status", <Badge key="status">{channel.status}</Badge>],
                ["Last message", format.time(channel.last_sent_at)],
              ]}
            />
          </>
        )
      }
    />
  );
}
