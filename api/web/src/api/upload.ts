/** Uploads with progress, which `fetch` does not report. */

import { whileWaiting } from "./activity";
import { ApiError, errorText } from "./client";
import { currentSecret } from "./session";

/** POST a file, which the browser reads from the disk as it goes. `onProgress` gets the bytes that have been sent. */
export async function uploadFile(url: string, file: Blob, onProgress: (sent: number) => void): Promise<void> {
  const secret = await currentSecret();
  const request = new XMLHttpRequest();
  request.open("POST", url);
  request.responseType = "json";
  request.setRequestHeader("Content-Type", "application/octet-stream");
  if (secret) request.setRequestHeader("Authorization", `Bearer ${secret}`);
  request.upload.onprogress = (event) => onProgress(event.loaded);
  await whileWaiting(
    new Promise((resolve) => {
      request.onloadend = resolve;
      request.send(file);
    }),
  );
  if (!request.status) throw new ApiError("The connection broke, so the file may be incomplete. Upload it again", 0);
  if (request.status >= 300)
    throw new ApiError(errorText(request.response ?? {}) || `HTTP status ${request.status}`, request.status);
}
