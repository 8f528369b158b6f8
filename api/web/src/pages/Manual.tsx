/** The pages of the manual. They become React elements, because the Content Security Policy forbids setting HTML. */

import { type MarkedToken, type Token, lexer } from "marked";
import { Fragment, type ReactNode, createElement, useEffect, useState } from "react";
import { Link, useLocation } from "react-router-dom";
import { Empty, Load, Page } from "../components/basics";
import { useNames, useScope } from "../context";
import { IMAGES, PAGES, anchorOf, manualLink, resolve } from "../manual";
import "./manual.css";

export default function Manual() {
  const name = useNames().join("/") || "index";
  if (PAGES.has(name)) return <ManualPage key={name} name={name} />;
  return (
    <Page title="Not found" parent={["Manual", manualLink("index")]}>
      <Empty title="The manual has no such page" />
    </Page>
  );
}

function ManualPage({ name }: { name: string }) {
  const { link } = useScope();
  const { hash } = useLocation();
  const [tokens, setTokens] = useState<Token[]>();
  const [error, setError] = useState<Error | null>(null);
  useEffect(() => void PAGES.get(name)!().then((text) => setTokens(lexer(text)), setError), [name]);
  useEffect(() => void document.getElementById(`manual-${hash.slice(1)}`)?.scrollIntoView(), [hash, tokens]);
  const title = tokens?.find((token) => token.type === "heading");
  return (
    <Page
      title={title && "text" in title ? title.text : "Manual"}
      parent={name === "index" ? undefined : ["Manual", manualLink("index")]}
    >
      {/* After an upgrade, the files of the earlier version are gone. */}
      <Load from={{ data: tokens, error, reload: async () => location.reload() }}>
        {(all) => (
          <div className="manual">
            {render(
              all.filter((token) => token !== title),
              name,
              link,
            )}
          </div>
        )}
      </Load>
    </Page>
  );
}

function render(tokens: Token[], page: string, link: (url: string) => string): ReactNode {
  const all = (some: Token[]): ReactNode =>
    some.map((token, index) => <Fragment key={index}>{renderToken(token as MarkedToken)}</Fragment>);
  const renderToken = (token: MarkedToken): ReactNode => {
    switch (token.type) {
      case "heading":
        return createElement(`h${token.depth}`, { id: `manual-${anchorOf(token.text)}` }, all(token.tokens));
      case "paragraph":
        return <p>{all(token.tokens)}</p>;
      case "blockquote":
      case "strong":
      case "em":
      case "del":
        return createElement(token.type, null, all(token.tokens));
      case "list":
        return createElement(
          token.ordered ? "ol" : "ul",
          { start: token.start || undefined },
          token.items.map((item, index) => <li key={index}>{all(item.tokens)}</li>),
        );
      case "table":
        return (
          <div className="table card" tabIndex={0}>
            <table>
              <thead>
                <tr>
                  {token.header.map((cell, index) => (
                    <th key={index}>{all(cell.tokens)}</th>
                  ))}
                </tr>
              </thead>
              <tbody>
                {token.rows.map((row, number) => (
                  <tr key={number}>
                    {row.map((cell, index) => (
                      <td key={index}>{all(cell.tokens)}</td>
                    ))}
                  </tr>
                ))}
              </tbody>
            </table>
          </div>
        );
      case "code":
        return (
          <pre className="card" tabIndex={0}>
            {token.text}
          </pre>
        );
      case "codespan":
        return <code>{token.text}</code>;
      case "link": {
        if (token.href.startsWith("https://") && token.raw.startsWith("["))
          return (
            <a href={token.href} target="_blank" rel="noreferrer">
              {all(token.tokens)}
            </a>
          );
        const { name, anchor } = resolve(page, token.href);
        return name && PAGES.has(name) ? (
          <Link to={link(manualLink(name + anchor))}>{all(token.tokens)}</Link>
        ) : (
          all(token.tokens)
        );
      }
      case "image":
        return <img src={IMAGES.get(resolve(page, token.href).name ?? "")} alt={token.text} />;
      case "text":
        return token.tokens ? all(token.tokens) : token.text;
      case "escape":
        return token.text;
      case "html":
        return token.raw.startsWith("<!--") ? null : token.raw;
      case "br":
      case "hr":
        return createElement(token.type);
    }
  };
  return all(tokens);
}
